// WholeModelPlanner: decides at which step the next sync *round* happens, in a run with fixed local
// steps that sends the whole model at once, as plain DiLoCo does. It has no clock or I/O.
//
// Local steps hurt early in training, so the run first syncs after every step. The replicas agree
// on when that ends through a shared word (a *register*), in which the earliest proposal wins. A
// replica goes through these states:
//
//   watching  No first local step is known. When the loss has flattened, the replica proposes one.
//   proposed  That step is given or proposed, and still ahead. An earlier proposal replaces it.
//   begun     A round follows every local_steps steps. A disconnected replica leaves this state,
//             and tries a round after every step to find its run again.
#pragma once

#include "client/src/course/loss_curve.h"
#include "client/src/course/step_tracker.h"
#include "client/src/course/stride_counter.h"

namespace weightmesh::client {

class WholeModelPlanner {
 public:
  explicit WholeModelPlanner(const CourseSettings& settings) : settings_(settings) {}

  // Plans the steps up to the next round. `share` is how many of the local steps this replica has
  // time for. It may enter a proposal in the tracker's registers.
  StrideCounter Plan(const weightmesh_event& event, uint64_t share, StepTracker& tracker,
                     Decision* decision);

  // The step after which local steps begin, if it is known yet.
  std::optional<uint64_t> FirstLocalStep(const StepTracker& tracker) const;
  // The present number of steps between two rounds.
  uint64_t LocalSteps() const { return has_begun_ ? settings_.local_steps : 1; }
  bool has_begun() const { return has_begun_; }
  const LossCurve& curve() const { return curve_; }
  LossCurve& curve() { return curve_; }

 private:
  void ProposeIfLossIsFlat(const weightmesh_event& event, StepTracker& tracker, Decision* decision);

  CourseSettings settings_;
  LossCurve curve_;
  bool has_begun_ = false;
  uint64_t steps_without_loss_ = 0;
};

}  // namespace weightmesh::client
