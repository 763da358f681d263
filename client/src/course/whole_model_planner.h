// WholeModelPlanner: decides the step of the next sync round in a run with fixed local steps that
// sends the whole model at once. It has no clock or I/O. A run goes through these states:
//
//   watching  No first local step is known. Each step has a round. When the loss has flattened,
//             the replica proposes that step.
//   proposed  The step is given or proposed, and still ahead. An earlier proposal replaces it.
//   begun     has_begun_. A round follows the local steps. A replica that is alone is not here.
#pragma once

#include "client/src/course/loss_curve.h"
#include "client/src/course/step_tracker.h"
#include "client/src/course/stride_counter.h"

namespace weightmesh::client {

class WholeModelPlanner {
 public:
  explicit WholeModelPlanner(const CourseSettings& settings) : settings_(settings) {}

  // Handles WEIGHTMESH_EVENT_MEASURED. `share`: as Pace::Share. May raise the tracker's registers.
  StrideCounter Plan(const weightmesh_event& event, uint64_t share, StepTracker& tracker,
                     Decision* decision);

  std::optional<uint64_t> FirstLocalStep(const StepTracker& tracker) const;
  uint64_t LocalSteps() const { return has_begun_ ? settings_.local_steps : 1; }
  bool has_begun() const { return has_begun_; }
  const LossCurve& curve() const { return curve_; }
  LossCurve& curve() { return curve_; }

 private:
  CourseSettings settings_;
  LossCurve curve_;
  bool has_begun_ = false;
  uint64_t steps_without_loss_ = 0;
};

}  // namespace weightmesh::client
