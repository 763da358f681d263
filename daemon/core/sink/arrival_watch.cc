// Detects that few of a replica's pulls of weights arrive, for a warning to the user
// (arrival_watch.h). It counts the failed pulls by their cause, and reports the most frequent cause
// at the end of each span of time.
#include "daemon/core/sink/arrival_watch.h"

#include <algorithm>
#include <numeric>

namespace weightmesh {
namespace {

// A shortfall begins below the first share of arrived pulls, and ends at the second.
constexpr uint64_t kPercentLow = 75;
constexpr uint64_t kPercentGood = 85;

ShortfallCause CauseOf(Outcome outcome, ShortfallCause why_late) {
  switch (outcome) {
    case Outcome::kLate:
      return why_late;
    case Outcome::kGone:
      return ShortfallCause::kLeftBehind;
    case Outcome::kSkipped:
    case Outcome::kBusy:
      return ShortfallCause::kBusy;
    case Outcome::kDead:
      return ShortfallCause::kUnreachable;
    case Outcome::kCorrupt:
      return ShortfallCause::kCorrupt;
    case Outcome::kRefused:
      return ShortfallCause::kNotFinite;
    default:
      return ShortfallCause::kNone;
  }
}

}  // namespace

void ArrivalWatch::Count(Outcome outcome, ShortfallCause why_late) {
  const ShortfallCause cause = CauseOf(outcome, why_late);
  const bool is_harmless = has_empty_rounds_ && cause != ShortfallCause::kUnreachable;
  ++pulls_[static_cast<size_t>(is_harmless ? ShortfallCause::kNone : cause)];
}

void ArrivalWatch::RoundBegins(absl::Time now, double rate) {
  if (rounds_ >= kRoundsMin && now - span_began_at_ >= kSpan) {
    const uint64_t all = std::accumulate(pulls_.begin(), pulls_.end(), uint64_t{0});
    const uint64_t percent = all == 0 ? 100 : 100 * pulls_[0] / all;
    const bool was_short = shortfall_.cause != ShortfallCause::kNone;
    const auto cause = std::max_element(pulls_.begin() + 1, pulls_.end()) - pulls_.begin();
    shortfall_ = {};
    if (percent < (was_short ? kPercentGood : kPercentLow)) {
      shortfall_ = {static_cast<ShortfallCause>(cause), static_cast<uint8_t>(percent),
                    static_cast<uint32_t>(std::min(rate / 1e3, 4e9))};
    }
    rounds_ = 0;
  }
  if (rounds_++ > 0) return;
  span_began_at_ = now;
  pulls_ = {};
}

}  // namespace weightmesh
