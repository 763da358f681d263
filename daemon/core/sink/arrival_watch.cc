// Detects that too many of a replica's pulls (requests for its peers' weights) fail. A failed pull
// is no error in gossip, but only means less averaging. So without this warning, a *shortfall*, the
// replicas could drift apart unnoticed.
//
// It counts the pulls by the cause of their failure, over a *span* of several rounds and seconds.
// If too few have arrived at its end, it reports the most frequent cause.
#include "daemon/core/sink/arrival_watch.h"

#include <algorithm>
#include <numeric>

namespace weightmesh {
namespace {

// A shortfall begins when less than the first percentage of pulls arrives, and ends at the second.
// The gap keeps the warning from coming and going.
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
  // Empty rounds carry no weights, so a missed one matters only if nothing gets through at all.
  const bool is_harmless = has_empty_rounds_ && cause != ShortfallCause::kUnreachable;
  ++pulls_[static_cast<size_t>(is_harmless ? ShortfallCause::kNone : cause)];
}

// Judges the span that has just ended. `rate` is that of the recent transfers, in bytes a second.
// It is only reported, and does not affect the verdict.
void ArrivalWatch::UpdateShortfall(double rate) {
  const uint64_t all = std::accumulate(pulls_.begin(), pulls_.end(), uint64_t{0});
  // Entry 0, for the cause kNone, counts the pulls that have arrived.
  const uint64_t percent = all == 0 ? 100 : 100 * pulls_[0] / all;
  const bool was_short = shortfall_.cause != ShortfallCause::kNone;
  const auto cause = std::max_element(pulls_.begin() + 1, pulls_.end()) - pulls_.begin();
  shortfall_ = {};
  if (percent < (was_short ? kPercentGood : kPercentLow)) {
    // The cap keeps the number within 32 bits.
    const auto kilobytes_per_second = static_cast<uint32_t>(std::min(rate / 1e3, 4e9));
    shortfall_ = {static_cast<ShortfallCause>(cause), static_cast<uint8_t>(percent),
                  kilobytes_per_second};
  }
}

void ArrivalWatch::RoundBegins(absl::Time now, double rate) {
  if (rounds_ >= kRoundsMin && now - span_began_at_ >= kSpan) {
    UpdateShortfall(rate);
    rounds_ = 0;
  }
  if (rounds_ == 0) {  // a new span begins
    span_began_at_ = now;
    pulls_ = {};
  }
  ++rounds_;
}

}  // namespace weightmesh
