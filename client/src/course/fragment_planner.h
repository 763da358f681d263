// FragmentPlanner: decides at which step the next sync *round* happens, in a run that sends the
// model in *fragments*. Each round carries one fragment while the training continues, as in
// streaming DiLoCo. The *stride* is the number of steps between two rounds, so a weight syncs every
// stride × fragments steps. The SyncPlanner calls this class after each round. It has no clock or
// I/O.
//
// The run has two phases:
//
//   warm-up phase  Before WarmUpEnd(). There is no outer optimizer, and the replicas together
//                  choose the shortest stride that their links allow. Each rise of the learning
//                  rate moves the end.
//   main phase     The user's local_steps set the stride.
//
// With local_steps="auto", weights travel by another path. The rounds are then empty, and the
// replicas choose their stride for the whole run.
//
// Invariant: the step of a round follows from the step of the round before, and from the
// *registers*, which are words that all replicas merge by their maximum. So all replicas compute
// the same step, except for one that has just joined.
#pragma once

#include <array>

#include "client/src/course/interval_choice.h"
#include "client/src/course/step_tracker.h"
#include "client/src/course/stride_counter.h"

namespace weightmesh::client {

class FragmentPlanner {
 public:
  explicit FragmentPlanner(const CourseSettings& settings) : settings_(settings) {}

  // Restores the last step at which the learning rate rose, from a checkpoint or another replica.
  // `lacks_last_rise` says that the replica resumes at a later step than 0 without knowing that.
  void Load(uint64_t last_rise, bool lacks_last_rise);
  void RaiseLastRise(uint64_t step) { last_rise_ = std::max(last_rise_, step); }
  // The replica has taken over the others' weights, and may have missed a rise of the learning
  // rate.
  void BecomeJoined() { may_have_missed_rise_ = true; }
  // Asks for a stride of at least this many steps, because this replica is so slow that one of its
  // own steps takes that long.
  void set_step_need(double steps) { step_need_ = steps; }
  // Whether the caller should fetch another replica's last rise, and pass it to RaiseLastRise,
  // before it calls Plan.
  bool NeedsLastRise(const StepTracker& tracker) const;
  // Plans the next stride. Call it after each round, join or exact average, once `tracker` has
  // followed that. Returns the stride's length, and how many of its steps this replica takes.
  // - `speed` is the share of the run's steps that this replica takes, and below 1 if it is slow.
  // - `steps_taken` is how many steps the trainer has taken in the stride that has just ended.
  // It may raise the register kLocalSteps of `tracker`, and set `decision->notice`.
  StrideCounter Plan(const weightmesh_event& event, double speed, uint64_t steps_taken,
                     StepTracker& tracker, Decision* decision);
  // The step at which the others have published their newest round. The weights that have just
  // arrived are from the round before, and `event` has that one's step.
  uint64_t StepOfPublishedRound(const weightmesh_event& event, const StepTracker& tracker) const;

  // The present number of steps in which each fragment has one round.
  uint64_t LocalSteps() const;
  // The step at which the warm-up phase ends. Plan moves it when the learning rate rises.
  uint64_t WarmUpEnd() const;
  uint64_t last_rise() const { return last_rise_; }

 private:
  // The parts of Plan: record the round's transfer time in needs_, note a rise of the learning
  // rate, adopt the shared stride and help to choose the next, and place the next round.
  void MeasureRound(const weightmesh_event& event, double speed, uint64_t steps_taken);
  void NoteRise(const weightmesh_event& event, const StepTracker& tracker, Decision* decision);
  void ChooseStride(StepTracker& tracker);
  uint64_t StepOfNextRound(const StepTracker& tracker) const;
  // These two read the choice of the stride from the registers, and bring it up to `step`.
  IntervalChoice SharedChoice(uint64_t step, const StepTracker& tracker) const;
  void Advance(uint64_t step, IntervalChoice* choice) const;
  // How many peers' fragments one round transfers.
  uint64_t Peers() const;
  // The stride that the replicas have chosen after a round at `step`. None: local_steps set it.
  std::optional<uint64_t> StrideAt(uint64_t step, const StepTracker& tracker) const;
  // The step of the round that follows one at `step`.
  uint64_t StepAfter(uint64_t step, std::optional<uint64_t> stride) const;
  // Whether the replicas choose their stride at that step.
  bool ChoosesStrideAt(uint64_t step) const { return settings_.is_auto() || step < WarmUpEnd(); }

  CourseSettings settings_;

  uint64_t last_rise_ = 0;  // the last step in which the learning rate rose
  // Set by a join, during which the rate may have risen. Cleared after another replica was asked.
  bool may_have_missed_rise_ = false;
  // Set by a resume that does not know the last rise. A rise then counts even after the warm-up
  // phase. Cleared by the first round, or by the Load of a join.
  bool lacks_last_rise_ = false;

  std::optional<uint64_t> stride_;  // none: local_steps set the stride
  // The fraction of a step that a slow replica carries into its next stride.
  double steps_owed_ = 0;

  // Measurements.
  uint64_t replicas_ = 0;
  uint64_t peers_in_flight_ = 1;      // Peers() of the round that is under way
  std::array<double, 5> needs_ = {};  // a ring: how many steps one peer's transfer has taken lately
  uint64_t need_count_ = 0;
  double step_need_ = 0;
};

}  // namespace weightmesh::client
