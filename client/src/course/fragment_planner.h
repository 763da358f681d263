// FragmentPlanner: decides the step of the next sync round in a run that sends the model in
// fragments, one fragment per round. The *stride* is the number of steps between two rounds. It has
// no clock or I/O. The run has two phases:
//
//   warm-up phase  Before WarmUpEnd(). There is no outer step, and the replicas choose their sync
//                  interval together. Each rise of the learning rate moves the end.
//   main phase     The given local steps hold.
//
// With "auto" the rounds are empty, and the replicas choose their interval for the whole run.
//
// Invariant: the step of a round follows from the step of the round before, and from the registers.
// So all settled replicas compute the same step.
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
  // One step of this replica needs a stride of so many steps.
  void set_step_need(double steps) { step_need_ = steps; }
  // Whether Plan needs the last rise from the record of another replica.
  bool NeedsLastRise(const StepTracker& tracker) const;
  // Handles WEIGHTMESH_EVENT_MEASURED. `speed`: the share of the run's steps that this replica
  // takes. May raise the tracker's registers.
  StrideCounter Plan(const weightmesh_event& event, double speed, uint64_t steps_taken,
                     StepTracker& tracker, Decision* decision);
  // After a round: the step of the round just published. The event has that of the round before.
  uint64_t StepOfPublishedRound(const weightmesh_event& event, const StepTracker& tracker) const;

  uint64_t LocalSteps() const;
  uint64_t WarmUpEnd() const;
  uint64_t last_rise() const { return last_rise_; }

 private:
  void MeasureRound(const weightmesh_event& event, double speed, uint64_t steps_taken);
  void LearnWarmUp(const weightmesh_event& event, const StepTracker& tracker, Decision* decision);
  void ChooseStride(StepTracker& tracker);
  uint64_t StepOfNextRound(const StepTracker& tracker) const;
  IntervalChoice SharedChoice(uint64_t step, const StepTracker& tracker) const;
  void Advance(uint64_t step, IntervalChoice* choice) const;
  // How many times a round takes its need.
  uint64_t Peers() const;
  // What the registers give after a round of `step`; none: the given local steps hold.
  std::optional<uint64_t> StrideAt(uint64_t step, const StepTracker& tracker) const;
  // The step of the round that follows one at `step`.
  uint64_t StepAfter(uint64_t step, std::optional<uint64_t> stride) const;
  bool IsChosenAt(uint64_t step) const { return settings_.is_auto() || step < WarmUpEnd(); }

  CourseSettings settings_;

  uint64_t last_rise_ = 0;  // the last step in which the learning rate rose
  // Set by a join, during which the rate may have risen. Cleared after a record was asked for.
  bool may_have_missed_rise_ = false;
  // Set by a resume without a record: a rise then counts at any step. Cleared by a round or a join.
  bool lacks_record_ = false;

  std::optional<uint64_t> stride_;  // none: the given local steps hold
  double steps_owed_ = 0;  // below 1: a slow replica's share of a stride is no whole number

  // Measurements.
  uint64_t replicas_ = 0;
  uint64_t peers_in_flight_ = 1;
  std::array<double, 5> needs_ = {};  // a ring of the last rounds
  uint64_t need_count_ = 0;
  double step_need_ = 0;
};

}  // namespace weightmesh::client
