// Detects pauses, and compares rounds.
#include "daemon/core/run/standstill_watch.h"

#include <algorithm>

#include "proto/step_record.h"

namespace weightmesh {
namespace {

// Joining again takes about one second, so after a shorter pause it is better to go on. Besides, on
// a busy machine a process may stand still for many short rounds.
constexpr absl::Duration kPauseMin = absl::Seconds(1);
// To be one exchange of the whole model behind is usual.
constexpr uint64_t kCyclesMin = 2;

}  // namespace

StandstillWatch::StandstillWatch(const RunConfig& config)
    : long_rounds_min_(kCyclesMin * config.cycle_rounds()),
      rounds_(std::max({kRoundsMin, uint64_t{config.staleness_rounds_max} + 1, long_rounds_min_})) {
}

uint64_t StandstillWatch::RoundsOfStandstill() const {
  const uint64_t stride = std::max<uint64_t>(1, own_strides_.Median());
  return std::max(long_rounds_min_, (rounds_ + stride - 1) / stride);
}

bool StandstillWatch::IsPause(absl::Duration time) const {
  if (time <= kPauseMin) return false;
  const absl::Duration usual = lengths_.Median();
  return usual > absl::ZeroDuration() && time > static_cast<int64_t>(RoundsOfStandstill()) * usual;
}

void StandstillWatch::WaitEnds(absl::Time now) {
  if (waits_since_ == absl::InfiniteFuture()) return;
  waited_ += now - waits_since_;
  waits_since_ = absl::InfiniteFuture();
}

void StandstillWatch::RoundBegins(absl::Time now, absl::Duration slot_wait, uint64_t steps) {
  WaitEnds(now);
  if (last_round_ == kNoRound) return;
  const auto usual_rounds = static_cast<int64_t>(
      std::max<uint64_t>(1, steps / std::max<uint64_t>(1, computed_steps_.Median())));
  if (steps > 0) computed_steps_.Add(steps);
  if (IsPause((now - last_at_ - waited_ - slot_wait) / usual_rounds)) pause_ended_at_ = now;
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

void StandstillWatch::StepPublished(uint64_t own, uint64_t newest) {
  newest = std::max({own, newest, newest_step_});
  if (own_step_.has_value() && own > *own_step_) {
    own_strides_.Add(own - *own_step_);
    run_strides_.Add(std::max(newest - newest_step_, own - *own_step_));
  }
  own_step_ = own;
  newest_step_ = newest;
}

bool StandstillWatch::MissedSteps(uint64_t newest) const {
  if (!own_step_.has_value() || newest <= newest_step_) return false;
  return newest - newest_step_ >= StepsOfStandstill();
}

uint64_t StandstillWatch::StepsOfStandstill() const {
  const uint64_t rounds = RoundsOfStandstill();
  return rounds * std::clamp<uint64_t>(run_strides_.Median(), 1, kStepMax / rounds);
}

bool StandstillWatch::BeginsTooLate(absl::Duration time, uint64_t stride, uint64_t own,
                                    uint64_t newest) const {
  return time > kPauseMin && newest >= own + std::max(rounds_, long_rounds_min_ * stride);
}

void StandstillWatch::DaemonStoodStill(absl::Time now, absl::Duration time) {
  if (IsPause(time)) pause_ended_at_ = now;
}

bool StandstillWatch::StoodStill(absl::Time now, Round newest) const {
  if (last_round_ == kNoRound || newest <= last_round_) return false;
  if (!HasPaused(now)) return false;
  return Value(newest) - Value(last_round_) >= rounds_ * std::max<uint64_t>(1, advances_.Median());
}

}  // namespace weightmesh
