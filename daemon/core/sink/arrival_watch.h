// ArrivalWatch: detects that too many of a replica's pulls (requests for its peers' weights) fail,
// and finds the most frequent cause. A failed pull is no error in gossip, but only means less
// averaging. So without this warning, a *shortfall*, the replicas could drift apart unnoticed.
//
// A shortfall begins when less than 75 % of the pulls in a span of rounds arrive, and ends when
// 85 % do. Used only on the event loop's thread.
#pragma once

#include <array>
#include <cstdint>

#include "absl/time/time.h"
#include "proto/outcome.h"
#include "proto/shortfall.h"

namespace weightmesh {

class ArrivalWatch {
 public:
  // A verdict covers at least this much time, and this many rounds.
  static constexpr absl::Duration kSpan = absl::Seconds(10);
  static constexpr uint32_t kRoundsMin = 2;

  // `has_empty_rounds`: the run's rounds carry no weights, and only keep the replicas at one step.
  // A missed pull then loses nothing, and counts only if its source is unreachable.
  explicit ArrivalWatch(bool has_empty_rounds) : has_empty_rounds_(has_empty_rounds) {}

  // A pull has ended with `outcome`. `why_late` is its cause if that is kLate.
  void Count(Outcome outcome, ShortfallCause why_late);
  // A round begins, and may complete a verdict. `rate`: of the recent transfers, in bytes a second.
  void RoundBegins(absl::Time now, double rate);

  // The last verdict. Its cause is kNone if enough arrives.
  const Shortfall& shortfall() const { return shortfall_; }

 private:
  // Sets shortfall_ from the pulls of the span that has just ended.
  void UpdateShortfall(double rate);

  const bool has_empty_rounds_;
  std::array<uint64_t, kShortfallCauseCount> pulls_{};  // by cause; kNone: they have arrived
  absl::Time span_began_at_;
  uint32_t rounds_ = 0;  // in the present span
  Shortfall shortfall_;
};

}  // namespace weightmesh
