// ArrivalWatch: notices that few of the weights that a replica pulls from its peers arrive, and
// finds the most frequent cause, for a warning to the user. Core thread.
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

  // An empty round that is missed loses no weights. It shows only whether data gets through.
  explicit ArrivalWatch(bool has_empty_rounds) : has_empty_rounds_(has_empty_rounds) {}

  // A pull has its outcome. `why_late` counts only for LATE.
  void Count(Outcome outcome, ShortfallCause why_late);
  // A round begins. `rate`: of the transfers, in bytes a second.
  void RoundBegins(absl::Time now, double rate);

  // The last verdict.
  const Shortfall& shortfall() const { return shortfall_; }

 private:
  const bool has_empty_rounds_;
  std::array<uint64_t, kShortfallCauseCount> pulls_{};  // by cause; kNone: they have arrived
  absl::Time span_began_at_;
  uint32_t rounds_ = 0;
  Shortfall shortfall_;
};

}  // namespace weightmesh
