// SyncPlanner: decides when a replica syncs, how many steps it skips if it is slow, and which outer
// step applies. Events go in and a plan comes out; weightmesh/course.h describes both. It has no
// clock or I/O, and is trivially copyable.
//
// StepTracker knows the replica's step. WholeModelPlanner or FragmentPlanner computes how far away
// the next round is.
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

  // What the events MARKS and LOSS do.
  void RaiseRegisters(MaxRegisters::Values values) { tracker_.registers().Raise(values); }
  void AddLoss(double loss) {
    if (Plan().wants_loss != 0) whole_model_.curve().Add(loss);
  }

  // The plan, without what only the last event has decided.
  weightmesh_plan Plan() const;
  weightmesh_record Record() const;
  weightmesh_streaming Streaming() const;
  const CourseSettings& settings() const { return settings_; }

 private:
  void Resume(uint64_t step, const weightmesh_record* record);
  // Returns whether the event was one of a call between two rounds, and needs nothing else.
  bool FollowCalls(weightmesh_event* event);
  void CountStep(const weightmesh_event& event, Decision* decision);
  void WarnOfFewExchanges(Decision* decision);
  void Follow(const weightmesh_event& event, Decision* decision);
  void PlanStride(const weightmesh_event& event, Decision* decision);
  // The same for a global model.
  void PlanEmptyRound(const weightmesh_event& event, Decision* decision);
  StepPace::Round PaceRound() const;
  void NoteSlowness(uint64_t share, uint64_t steps, Decision* decision);
  // Counts the steps since the last round in `pace`. Returns Pace::Add.
  uint64_t AddToPace(double seconds, Pace* pace) const;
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
  StepCalls calls_;  // of a global model
  Pace pace_;
  StepPace step_pace_;  // in its place, with a global model
  // Sent with the next call only. If that reaches no other replica, these values are forgotten.
  MaxRegisters offered_;
  uint64_t replicas_ = 0;
  uint64_t run_steps_ = 0;  // the length of the run; 0: unknown
  bool has_stop_ = false;   // the last step
  bool has_logged_slowness_ = false;
  bool has_judged_length_ = false;
};

}  // namespace weightmesh::client
