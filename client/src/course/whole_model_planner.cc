// Plans the next sync *round* of a run with fixed local steps that sends the whole model at once.
//
// Local steps hurt early in training, so such a run first syncs after every step. Unless the user
// says when that ends (local_steps_from), each replica proposes a step once its loss has flattened
// and its learning rate has stopped rising. Proposals travel with the rounds in a shared word (a
// *register*), of which each replica keeps the largest value. Proposal(step) is 2^47 - step, so
// the earliest step wins, and proposed_step() decodes it. So all replicas switch at the same step.
#include "client/src/course/whole_model_planner.h"

#include <algorithm>

namespace weightmesh::client {

// A replica proposes a step this far ahead. The proposal reaches twice as many replicas with each
// step, so all have it in time, even in the largest run.
constexpr uint64_t kProposalLeadSteps = 24;

// The step after which local steps begin: the user's local_steps_from (`warm_up_end`), or else the
// earliest proposal so far, if there is one.
std::optional<uint64_t> WholeModelPlanner::FirstLocalStep(const StepTracker& tracker) const {
  return settings_.warm_up_end.has_value() ? settings_.warm_up_end
                                           : tracker.registers().proposed_step();
}

// Plans the *stride*, the steps up to the next round, after the sync that tracker.last() describes.
// `share` is how many of local_steps this replica has time for. With local_steps=100 and a share of
// 50, a round that is 30 steps away gives StrideCounter(30, 15): the replica trains 15 steps, and
// each counts as two of the run.
StrideCounter WholeModelPlanner::Plan(const weightmesh_event& event, uint64_t share,
                                      StepTracker& tracker, Decision* decision) {
  const StepTracker::LastSync& last = tracker.last();
  const std::optional<uint64_t> first = FirstLocalStep(tracker);
  if (!first.has_value() && last.in_mesh) ProposeIfLossIsFlat(event, tracker, decision);
  // Local steps begin when this replica or a peer (`received_step`) reaches `first`. A disconnected
  // replica (not `in_mesh`) tries a round after every step, in order to find its run again.
  const bool had_begun = has_begun_;
  has_begun_ =
      last.in_mesh && first.has_value() && std::max(tracker.step(), last.received_step) >= *first;
  if (has_begun_ && !had_begun && last.is_round() && !settings_.warm_up_end.has_value()) {
    decision->notice = "local steps begin after step " + std::to_string(tracker.step());
  }
  uint64_t steps_to_round = LocalSteps();  // 1 until local steps have begun
  if (has_begun_ && last.has_taken_over) {
    // This replica has just joined with the others' weights of `round_step`. They have
    // `rounds_before` more rounds without it, and it takes part in the one after those.
    const uint64_t first_round_step =
        last.round_step + (1 + last.rounds_before) * settings_.local_steps;
    steps_to_round = std::max(first_round_step, tracker.step() + 1) - tracker.step();
  }
  const uint64_t steps_to_train = steps_to_round * share / settings_.local_steps;
  return {steps_to_round, steps_to_train};  // StrideCounter raises a steps_to_train of 0 to 1
}

// Proposes a first local step if the loss has flattened and the learning rate no longer rises. If
// the trainer reports no loss, the curve counts as flat from step kBlindSteps on.
void WholeModelPlanner::ProposeIfLossIsFlat(const weightmesh_event& event, StepTracker& tracker,
                                            Decision* decision) {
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

}  // namespace weightmesh::client
