// Detects pauses, and compares rounds.
#include "daemon/core/run/standstill_watch.h"

#include <algorithm>

namespace weightmesh {
namespace {

// Joining again takes about one second, so after a shorter pause it is better to go on. Besides, on
// a busy machine a process may stand still for many short rounds.
constexpr absl::Duration kPauseMin = absl::Seconds(1);

}  // namespace

StandstillWatch::StandstillWatch(const RunConfig& config)
    : rounds_(std::max<uint64_t>(kRoundsMin, uint64_t{config.staleness_rounds_max} + 1)) {}

bool StandstillWatch::IsPause(absl::Duration time) const {
  if (time <= kPauseMin) return false;
  const absl::Duration usual = lengths_.Median();
  return usual > absl::ZeroDuration() && time > static_cast<int64_t>(rounds_) * usual;
}

void StandstillWatch::WaitEnds(absl::Time now) {
  if (waits_since_ == absl::InfiniteFuture()) return;
  waited_ += now - waits_since_;
  waits_since_ = absl::InfiniteFuture();
}

void StandstillWatch::RoundBegins(absl::Time now, absl::Duration slot_wait) {
  WaitEnds(now);
  if (last_round_ == kNoRound) return;
  if (IsPause(now - last_at_ - waited_ - slot_wait)) pause_ended_at_ = now;
}

void StandstillWatch::RoundGoesOn(absl::Time now) {
  RoundBegins(now, absl::ZeroDuration());
  waited_ = now - last_at_;
}

void StandstillWatch::RoundPublished(absl::Time now, Round round) {
  if (last_round_ != kNoRound) {
    lengths_.Add(now - last_at_);
    advances_.Add(Value(round) - Value(last_round_));
  }
  last_at_ = now;
  last_round_ = round;
  waited_ = absl::ZeroDuration();
}

void StandstillWatch::DaemonStoodStill(absl::Time now, absl::Duration time) {
  if (IsPause(time)) pause_ended_at_ = now;
}

bool StandstillWatch::StoodStill(absl::Time now, Round newest) const {
  if (last_round_ == kNoRound || newest <= last_round_) return false;
  if (now - pause_ended_at_ > kNewsTimeMax) return false;
  return Value(newest) - Value(last_round_) >= rounds_ * std::max<uint64_t>(1, advances_.Median());
}

}  // namespace weightmesh
