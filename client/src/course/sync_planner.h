// SyncPlanner: the state machine that decides when a replica syncs, how many steps it skips if it
// is slow, and whether the outer optimizer applies. *Events* of the training loop go in (a step was
// taken, a round has ended, and so on), and a *plan* comes out. weightmesh/course.h lists both. It
// has no clock or I/O, so processes that submit the same events get the same plans. It is trivially
// copyable, because it lives in a C struct.
//
// StepTracker knows the replica's step. WholeModelPlanner or FragmentPlanner computes the stride,
// and Pace or StepPace how much of it a slow replica takes.
//
// Terms:
// - A *round* is one sync, in which each replica exchanges weights with a few peers.
// - The *stride* is the number of steps between two rounds.
// - With *fragments*, the model is split into equal parts, and each round carries one of them while
//   the training continues, as in streaming DiLoCo.
// - With local_steps="auto", weights travel by another path. Rounds are then empty, and only keep
//   the replicas at the same step.
// - The *registers* (`marks` in the C interface) are a few words that travel with each round. Every
//   replica keeps the largest value that it has seen, so all come to agree without a leader.
// - A *record* is a planner's saved state, from a checkpoint or from another replica.
#pragma once

#include <cstdint>

#include "client/src/course/fragment_planner.h"
#include "client/src/course/pace.h"
#include "client/src/course/step_calls.h"
#include "client/src/course/step_pace.h"
#include "client/src/course/whole_model_planner.h"

namespace weightmesh::client {

class SyncPlanner {
 public:
  SyncPlanner() = default;
  // `record` is from the checkpoint of `step`, or null.
  SyncPlanner(const CourseSettings& settings, uint64_t step, const weightmesh_record* record);

  // Fills the whole of `plan`. INVALID if the event has an unknown kind or a value that is out of
  // range; nothing has changed then. `event.record` is null or a whole struct.
  Status Handle(weightmesh_event event, weightmesh_plan* plan);

  // Shortcuts for the events MARKS and LOSS.
  void RaiseRegisters(MaxRegisters::Values values) { tracker_.registers().Raise(values); }
  void AddLoss(double loss) {
    if (Plan().wants_loss != 0) whole_model_.curve().Add(loss);
  }

  // The current plan. The fields that concern only one event, such as `notice`, are empty.
  weightmesh_plan Plan() const;
  // The state to store in a checkpoint, or to give to a replica that joins.
  weightmesh_record Record() const;
  // The settings of the outer optimizer for the next round.
  weightmesh_streaming Streaming() const;
  const CourseSettings& settings() const { return settings_; }

 private:
  void Resume(uint64_t step, const weightmesh_record* record);
  void CountStep(const weightmesh_event& event, Decision* decision);
  void WarnOfFewExchanges(Decision* decision);
  // Moves the step after an entry into the run, a round, or an exact average.
  void CatchUpAfterSync(const weightmesh_event& event, Decision* decision);
  void PlanStride(const weightmesh_event& event, Decision* decision);
  // PlanStride for "auto".
  void PlanEmptyRound(const weightmesh_event& event, Decision* decision);
  StepPace::Round PaceRound() const;
  void ReportSlownessOnce(uint64_t share, uint64_t steps, Decision* decision);
  // Counts the steps since the last round in `pace`. Returns this replica's speed as a register's
  // value, or 0.
  uint64_t MeasureSpeed(double seconds, Pace* pace) const;
  MaxRegisters RegistersToSend() const;
  bool has_fragments() const { return settings_.fragments != 0; }
  uint64_t LocalSteps() const {
    return has_fragments() ? fragments_.LocalSteps() : whole_model_.LocalSteps();
  }

  CourseSettings settings_;
  StepTracker tracker_{settings_};
  WholeModelPlanner whole_model_{settings_};
  FragmentPlanner fragments_{settings_};
  StrideCounter stride_;
  StepCalls calls_;     // only with "auto"
  Pace pace_;           // with fixed local steps
  StepPace step_pace_;  // with "auto"
  // Register values that are sent with the next sync only. If that reaches no other replica, they
  // are forgotten.
  MaxRegisters offered_;
  uint64_t replicas_ = 0;
  uint64_t run_steps_ = 0;  // the length of the run; 0: unknown
  bool has_stop_ = false;   // with its last step, the trainer has said where its loop ends
  bool has_logged_slowness_ = false;
  bool has_checked_run_length_ = false;  // WarnOfFewExchanges has run
};

}  // namespace weightmesh::client
