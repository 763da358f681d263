// Decides when a run switches from syncing in every step to local steps (whole_model_planner.h).
// Unless the user gives that step, each replica proposes one when its loss has flattened and its
// learning rate has stopped rising. The earliest proposal wins.
#include "client/src/course/whole_model_planner.h"

#include <algorithm>

namespace weightmesh::client {

// A proposal is for this many steps ahead. It reaches twice as many replicas in each step, so all
// have it in time, even in the largest run.
constexpr uint64_t kProposalLeadSteps = 24;

std::optional<uint64_t> WholeModelPlanner::FirstLocalStep(const StepTracker& tracker) const {
  return settings_.warm_up_end.has_value() ? settings_.warm_up_end
                                           : tracker.registers().proposed_step();
}

// A replica that is alone looks for its run at every step, which costs next to nothing.
StrideCounter WholeModelPlanner::Plan(const weightmesh_event& event, uint64_t share,
                                      StepTracker& tracker, Decision* decision) {
  const bool is_round = tracker.last().is_round();
  const std::optional<uint64_t> first = FirstLocalStep(tracker);
  if (!first.has_value() && tracker.last().in_mesh) {
    if (curve_.empty() && ++steps_without_loss_ == 2 && tracker.step() < LossCurve::kBlindSteps) {
      decision->notice = "the mesh does not see the loss, so local steps begin after step " +
                         std::to_string(LossCurve::kBlindSteps) +
                         ". To begin when the loss has left its steep part, call mesh.step(loss); "
                         "or set local_steps_from";
    }
    if (curve_.HasFlattened(tracker.step()) && event.is_warming_up == 0) {
      tracker.registers().Raise(MaxRegisters::kLocalSteps,
                                MaxRegisters::Proposal(tracker.step() + kProposalLeadSteps));
    }
  }
  const bool had_begun = has_begun_;
  has_begun_ = tracker.last().in_mesh && first.has_value() &&
               std::max(tracker.step(), tracker.last().received_step) >= *first;
  if (has_begun_ && !had_begun && is_round && !settings_.warm_up_end.has_value()) {
    decision->notice = "local steps begin after step " + std::to_string(tracker.step());
  }
  const uint64_t steps = settings_.local_steps;
  uint64_t length = LocalSteps();
  if (has_begun_ && tracker.last().has_taken_over) {
    // The others may be in the middle of their local steps, or even some rounds before.
    const uint64_t rounds = 1 + tracker.last().rounds_before;
    length =
        std::max(tracker.last().round_step + rounds * steps, tracker.step() + 1) - tracker.step();
  }
  return {length, length * share / steps};
}

}  // namespace weightmesh::client
