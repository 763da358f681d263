// StandstillWatch: finds out that a replica stood still while its run went on, because its machine
// was suspended or its processes were stopped. Core thread.
//
// The weights of such a replica are old. If the others mixed them, they would lose what they have
// learned since. A replica stood still when two conditions hold:
// - The run is far ahead of the replica's last round: by as many rounds as the replica advances in
//   kRoundsMin publishes.
// - Not long ago the replica published nothing for longer than kRoundsMin of its rounds take.
// A slow replica does not meet the first condition. A replica that was cut off from the others does
// not meet the second one, because it went on publishing.
//
// A run that counts steps is judged in steps: kRoundsMin steps take the place of so many rounds,
// but at least two turns of each fragment. The rounds of a consensus are no steps.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/run/round_clock.h"

namespace weightmesh {

class StandstillWatch {
 public:
  // A standstill is at least this many rounds long, and longer than staleness_rounds_max.
  static constexpr uint64_t kRoundsMin = 16;
  // After a pause a daemon hears within this time how far the run has come.
  static constexpr absl::Duration kNewsTimeMax = absl::Minutes(1);

  explicit StandstillWatch(const RunConfig& config);

  // The replica waits for segments of other replicas, and the wait ends. This is no pause, although
  // it may take a whole round_deadline when others are gone.
  void WaitBegins(absl::Time now) { waits_since_ = now; }
  void WaitEnds(absl::Time now);
  // The replica is about to publish its next round, or to skip it. Before that it may have waited
  // for a free slot, `slot_wait` at most. A round with more steps than usual may take longer, so
  // give the `steps` that the trainer has computed since the last round, if they are known.
  void RoundBegins(absl::Time now, absl::Duration slot_wait, uint64_t steps = 0);
  // The trainer has done a step, and its round goes on. That step was no pause, unless it was long.
  void RoundGoesOn(absl::Time now);
  // The replica has published or skipped `round`.
  void RoundPublished(absl::Time now, Round round);
  // It has published its step `own`, and has heard of step `newest` of the run.
  void StepPublished(uint64_t own, uint64_t newest);
  // Its weights hold the run's training up to `step`, although it has not published that.
  void StepReached(uint64_t step) { newest_step_ = std::max(newest_step_, step); }
  // They hold it up to `step` and no further, whatever the replica has heard or taken alone.
  void SetStep(uint64_t step) { newest_step_ = step; }
  // A consensus has made up for all pauses so far.
  void ForgetPause() { pause_ended_at_ = absl::InfinitePast(); }
  uint64_t step() const { return newest_step_; }
  // The replica's daemon stood still for `time`, as its timer or the clocks of other daemons show.
  void DaemonStoodStill(absl::Time now, absl::Duration time);

  // Whether the replica stood still. `newest` is the newest round of its run.
  bool StoodStill(absl::Time now, Round newest) const;
  // The same in steps. Only a replica that HasPaused can have missed any.
  bool HasPaused(absl::Time now) const { return now - pause_ended_at_ <= kNewsTimeMax; }
  bool MissedSteps(uint64_t newest) const;
  uint64_t StepsOfStandstill() const;
  // The same for a replica's first publish, at step `own`: it has taken `stride` steps in `time`.
  bool BeginsTooLate(absl::Duration time, uint64_t stride, uint64_t own, uint64_t newest) const;

  // The median length of the replica's rounds; zero before the second round.
  absl::Duration round_time() const { return lengths_.Median(); }

 private:
  bool IsPause(absl::Duration time) const;
  // How many of the replica's rounds a standstill lasts at least.
  uint64_t RoundsOfStandstill() const;

  uint64_t long_rounds_min_;  // of a standstill, however many steps a round has
  uint64_t rounds_;
  Round last_round_{};  // kNoRound: no round yet
  absl::Time last_at_;
  absl::Time waits_since_ = absl::InfiniteFuture();
  absl::Duration waited_;  // for other replicas, since the last round
  absl::Time pause_ended_at_ = absl::InfinitePast();
  RoundClock lengths_;
  RecentMedian<uint64_t> advances_;  // from each published round number to the next one
  RecentMedian<uint64_t> computed_steps_;
  // Of the last publish, and from each publish to the next one.
  std::optional<uint64_t> own_step_;
  uint64_t newest_step_ = 0;
  RecentMedian<uint64_t> own_strides_;
  RecentMedian<uint64_t> run_strides_;
};

}  // namespace weightmesh
