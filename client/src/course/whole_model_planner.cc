// Plans the next sync *round* of a run with fixed local steps that sends the whole model at once.
//
// Local steps hurt early in training, so such a run first syncs after every step. Unless the user
// says when that ends (local_steps_from), each replica proposes a step once its loss has flattened
// and its learning rate has stopped rising. Proposals travel with the rounds in a shared word (a
// *register*), where the earliest one wins. So all replicas switch at the same step.
#include "client/src/course/whole_model_planner.h"

#include <algorithm>

namespace weightmesh::client {

// A replica proposes a step this far ahead. The proposal reaches twice as many replicas with each
// step, so all have it in time, even in the largest run.
constexpr uint64_t kProposalLeadSteps = 24;

std::optional<uint64_t> WholeModelPlanner::FirstLocalStep(const StepTracker& tracker) const {
  return settings_.warm_up_end.has_value() ? settings_.warm_up_end
                                           : tracker.registers().proposed_step();
}

// Returns the steps until the next round, and how many of them this replica takes. `share` is how
// many of local_steps it has time for. A disconnected replica (not `in_mesh`) tries a round after
// every step, in order to find its run again.
StrideCounter WholeModelPlanner::Plan(const weightmesh_event& event, uint64_t share,
                                      StepTracker& tracker, Decision* decision) {
  const bool is_round = tracker.last().is_round();
  const std::optional<uint64_t> first = FirstLocalStep(tracker);
  if (!first.has_value() && tracker.last().in_mesh) {
    if (curve_.empty()) ++steps_without_loss_;
    // No loss can have come before the first step, so the user is told the second time.
    if (curve_.empty() && steps_without_loss_ == 2 && tracker.step() < LossCurve::kBlindSteps) {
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
    // This replica has just joined. The others may be in the middle of their local steps, or even
    // some rounds before its first one.
    const uint64_t rounds = 1 + tracker.last().rounds_before;
    length =
        std::max(tracker.last().round_step + rounds * steps, tracker.step() + 1) - tracker.step();
  }
  return {length, length * share / steps};
}

}  // namespace weightmesh::client
