// PipeCount: how many pipes, and so connections, a reader uses for one source; pure.
//
// One connection may not fill a link: its window is too small for the round trip, or one core
// cannot encrypt faster. A reader cannot tell that from a full link. So it doubles the number on
// trial, and goes back unless the rate rises.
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

  // A segment has landed. `has_more`: other pulls from this source are open, so the time until the
  // next landing is the link's. `round_trip` is that with empty queues; zero if it is not known.
  void Landed(absl::Time now, uint64_t bytes, bool has_more, absl::Duration round_trip);
  // The time until the next landing says nothing about the link: the source has nothing to send.
  void Interrupt() { landed_at_.reset(); }
  // More pipes are of no use or do harm. Goes back to one, and rests as after a failed trial.
  void GiveUp();

 private:
  void EndPeriod(double rate, absl::Duration round_trip);
  void Rest();

  size_t wanted_ = 1;
  std::optional<double> rate_before_trial_;  // in bytes a second
  // New connections take a period to open and to find their rate.
  int periods_to_skip_ = 1;
  int periods_of_rest_ = 16;

  // The period that is being measured.
  std::optional<absl::Time> landed_at_;
  absl::Duration busy_;
  uint64_t bytes_ = 0;
  size_t segments_ = 0;
};

}  // namespace weightmesh
