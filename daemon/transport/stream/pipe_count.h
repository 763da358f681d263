// PipeCount: chooses how many parallel gRPC streams (*pipes*), each with its own connection, this
// daemon uses to fetch weights from one other daemon. The transport reports each segment (slice of
// the model) that arrives, and opens wanted() pipes.
//
// One connection may not fill a link: its window is too small for the round trip, or one core
// cannot encrypt faster. The receiver cannot tell that from a full link. So it measures the rate
// over a *period*, doubles the number for a *trial*, and goes back unless the rate rises. After a
// failed trial it *rests* for some periods.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "absl/time/time.h"

namespace weightmesh {

// The most connections to one peer. Each costs a descriptor and a TLS handshake on both sides.
constexpr size_t kPipesOfLinkMax = 8;

class PipeCount {
 public:
  size_t wanted() const { return wanted_; }

  // A segment has arrived. `has_more`: more are requested from that daemon, so the time until the
  // next one measures the link. `round_trip` is that with empty queues, or zero if it is not known.
  void Landed(absl::Time now, uint64_t bytes, bool has_more, absl::Duration round_trip);
  // The time until the next segment says nothing about the link, because the other daemon has
  // nothing to send.
  void Interrupt() { landed_at_.reset(); }
  // More pipes are of no use or do harm. Goes back to one, and rests as after a failed trial.
  void GiveUp();

 private:
  void EndPeriod(double rate, absl::Duration round_trip);
  void Rest();

  size_t wanted_ = 1;
  std::optional<double> rate_before_trial_;  // in bytes a second; set during a trial
  // New connections take a period to open and to find their rate.
  int periods_to_skip_ = 1;
  int periods_of_rest_ = 16;  // of the next rest

  // The period that is being measured.
  std::optional<absl::Time> landed_at_;
  absl::Duration busy_;
  uint64_t bytes_ = 0;
  size_t segments_ = 0;
};

}  // namespace weightmesh
