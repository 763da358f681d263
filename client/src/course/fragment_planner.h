// FragmentPlanner: plans the next round of a run with fragments. Pure.
//
//   warm-up phase  Before WarmUpEnd(). There is no outer step, and the replicas choose their sync
//                  interval together. Each rise of the learning rate moves the end. The frequent
//                  exchanges of "auto" get their outer step earlier.
//   main phase     The given local steps hold. With "auto" the replicas go on choosing.
//
// Invariant: the step of a round follows from the step and the number of the round before, and from
// the registers. So all settled replicas compute the same step.
#pragma once

#include <array>

#include "client/src/course/interval_choice.h"
#include "client/src/course/step_tracker.h"
#include "client/src/course/stride_counter.h"

namespace weightmesh::client {

class FragmentPlanner {
 public:
  explicit FragmentPlanner(const CourseSettings& settings) : settings_(settings) {}

  // Both as the members below.
  void Load(uint64_t last_rise, bool lacks_record);
  void RaiseLastRise(uint64_t step) { last_rise_ = std::max(last_rise_, step); }
  void BecomeJoined() { may_have_missed_rise_ = true; }
  // Whether Plan needs the last rise from the record of another replica.
  bool NeedsLastRise(const StepTracker& tracker) const;
  // Handles WEIGHTMESH_EVENT_MEASURED. `speed`: the share of the run's steps that this replica
  // takes. May raise the tracker's registers.
  StrideCounter Plan(const weightmesh_event& event, double speed, uint64_t steps_taken,
                     StepTracker& tracker, Decision* decision);
  // After a round: the step of the round just published. The event has that of the round before.
  uint64_t StepOfPublishedRound(const weightmesh_event& event, const StepTracker& tracker) const;
  // `run_steps`: the length of the run; 0: unknown.
  void CountStep(uint64_t run_steps) {
    rounds_in_step_ = 0;
    run_steps_ = run_steps;
  }
  // Sets the fields from `replicas` on, if "auto" has frequent exchanges. Returns whether it has.
  bool DescribeFrequent(weightmesh_streaming* streaming) const;

  uint64_t LocalSteps() const;
  uint64_t WarmUpEnd() const;
  uint64_t run_steps() const { return run_steps_; }
  uint64_t last_rise() const { return last_rise_; }
  bool has_one_peer() const { return interval_.has_value() && interval_->has_one_peer; }

 private:
  void MeasureRound(const weightmesh_event& event, double speed, uint64_t steps_taken);
  double LeastPassSeconds(double newest);
  void LearnWarmUp(const weightmesh_event& event, const StepTracker& tracker, Decision* decision);
  void ChooseInterval(StepTracker& tracker, Decision* decision);
  uint64_t StepOfNextRound(uint64_t last_round, const StepTracker& tracker) const;
  void TellChoice(uint64_t step, double need, Decision* decision);
  IntervalChoice SharedChoice(uint64_t step, const StepTracker& tracker) const;
  uint64_t PeersMax() const;
  IntervalLimits Limits() const;
  // What the registers give after a round of `step`; none: the given local steps hold.
  std::optional<SyncInterval> IntervalAt(uint64_t step, const StepTracker& tracker) const;
  // The step of the round that follows the round number `round`, which was published at `step`.
  uint64_t StepAfter(uint64_t step, uint64_t round,
                     const std::optional<SyncInterval>& interval) const;
  bool IsChosenAt(uint64_t step) const { return settings_.is_auto() || step < WarmUpEnd(); }

  CourseSettings settings_;

  uint64_t last_rise_ = 0;  // the last step in which the learning rate rose
  // Set by a join, during which the rate may have risen. Cleared after a record was asked for.
  bool may_have_missed_rise_ = false;
  // Set by a resume without a record: a rise then counts at any step. Cleared by a round or a join.
  bool lacks_record_ = false;

  std::optional<SyncInterval> interval_;  // none: the given local steps hold
  SyncInterval logged_interval_;
  bool has_told_of_phase_ = false;
  uint64_t rounds_in_step_ = 0;
  double steps_owed_ = 0;  // below 1: a slow replica's share of a stride is no whole number

  // Measurements.
  uint64_t replicas_ = 0;
  uint64_t run_steps_ = 0;
  bool is_run_short_ = false;  // its length has lowered the last need
  double spare_seconds_ = 0;   // for the orthogonalization; negative: it has taken too long
  uint64_t peers_in_flight_ = 1;
  double step_seconds_ = 0;
  // Rings of the last rounds. Among 16 passes even a busy replica mostly has one without a delay.
  std::array<double, 16> pass_seconds_ = {};
  std::array<double, 5> needs_ = {};
  uint64_t need_count_ = 0;
};

}  // namespace weightmesh::client
