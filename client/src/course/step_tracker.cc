// Keeps a replica's step counter in line with the rest of its run, so that all learning-rate
// schedules agree and all replicas finish together.
//
// A sync is the replica's entry into the run, a *round* (an exchange of weights with a few peers),
// or a *consensus* (an exact average of all replicas). The planner calls Count for each training
// step, AdviseOnConsensus before a consensus, and ReceiveRegisters and then Follow after each sync.
// Answers go into its `decision`.
//
// For example, rounds run in the background every 10 steps, and a replica at step 100 receives
// weights of step 140 (`event.heard_step`). The others have since published the round of step 150
// (`round_step`), so it jumps to 150. If its loop ends at step 145 (its *stop*), it jumps to 145.
//
// A *joiner* has just copied the others' weights (`event.rejoined`). Their step may have risen
// since, so `is_joining_` holds until a round brings a peer's step. A `heard_step` of 0 means that
// none has come.
//
// A loop such as `for i in range(400)` gives no stop, and does not notice a jump. It then has a
// *surplus* of iterations, during which the step is held at the run's end (Surplus). It also asks
// for each consensus too late, which LateCalls recognizes.
#include "client/src/course/step_tracker.h"

#include <algorithm>
#include <utility>

namespace weightmesh::client {

// A joiner's first round is at most this many rounds away, whatever its daemon reports.
constexpr uint64_t kRoundsBeforeMax = 4096;

// The user is told about a loop's extra iterations only from this number on.
constexpr uint64_t kReportedSurplusMin = 16;

// The trainer has taken one step, which stands for `steps` of the run. If a surplus holds the step
// back, the user is told once.
void StepTracker::Count(uint64_t steps, bool has_stop, Decision* decision) {
  loop_has_own_counter_ = !has_stop;
  late_calls_.CountIteration(step_);
  if (has_stop) {  // such a loop reads the step, and so never lags
    surplus_ = {};
    late_calls_.BeginAt(step_ + steps);
  }
  const uint64_t before = step_;
  step_ = surplus_.Limit(step_ + steps);
  const bool is_held_back = step_ <= before && surplus_.steps() >= kReportedSurplusMin;
  if (!is_held_back || has_reported_surplus_) return;
  has_reported_surplus_ = true;
  decision->notice =
      "the other replicas have stopped at step " + std::to_string(step_) +
      ", and this one has jumped over steps that its loop still counts. So its step "
      "and its schedulers stay there for up to " +
      std::to_string(surplus_.steps()) +
      " more turns. To end with the others, loop over mesh.until; in C give the stop";
}

// Whether other replicas wait in a consensus that this one has not been in.
bool StepTracker::ConsensusIsDue() const {
  return !registers_.consensus_is_over() && registers_.consensus_step() > attended_consensus_step_;
}

// The trainer wants a consensus. It should wait for one (AGREE), unless the one that it means lies
// in the past:
// - Its stop is before the current step. That is harmless if all replicas have had equal weights at
//   the current step (ALREADY_EQUAL), and otherwise the consensus is MISSED.
// - It gives no stop, and its loop lags behind the run (LOOP_LAGS).
void StepTracker::AdviseOnConsensus(const weightmesh_event& event, Decision* decision) {
  if (event.has_stop != 0 && event.stop < step_) {
    decision->advice = equal_weights_step_ == step_ ? WEIGHTMESH_ALREADY_EQUAL : WEIGHTMESH_MISSED;
    return;
  }
  // Call returns the step of the past consensus that a lagging loop is asking for, if there is one.
  const std::optional<uint64_t> meant =
      event.has_stop == 0 ? late_calls_.Call(step_) : std::nullopt;
  decision->advice = meant.has_value() ? WEIGHTMESH_LOOP_LAGS : WEIGHTMESH_AGREE;
  if (!meant.has_value()) return;
  surplus_.Lag(*meant, step_);
  decision->notice =
      "no consensus: the other replicas have had that of step " + std::to_string(*meant) +
      " already. This replica's loop is " + std::to_string(surplus_.steps()) +
      " steps behind them. To keep up, loop over mesh.epochs or mesh.until; in C give the stop";
}

// The *registers* (`event.marks`) are a few words that the replicas merge by their maximum. One has
// the step of the newest consensus, and whether that is over. This takes them from the event if the
// replica is connected (`in_mesh`), or if the others' weights have replaced its own (`rejoined`).
void StepTracker::ReceiveRegisters(const weightmesh_event& event) {
  const MaxRegisters before = registers_;
  if (event.in_mesh != 0 || event.rejoined != 0) {
    registers_ = {};
    registers_.Raise(event.marks);
  }
  // `has_asked` marks an event that is repeated after another replica's *record*, its saved planner
  // state, was fetched. The record may have shown a newer consensus than the event does.
  if (event.has_asked != 0)
    registers_.Raise(MaxRegisters::kConsensus, before[MaxRegisters::kConsensus]);
  // A replica that starts the run (`has_founded`) keeps the sync interval from its checkpoint.
  if (event.has_founded != 0)
    registers_.Raise(MaxRegisters::kLocalSteps, before[MaxRegisters::kLocalSteps]);
  if (registers_.consensus_is_over() && registers_.consensus_step() > 0)
    late_calls_.NoteEnded(registers_.consensus_step());
}

// Moves the step after a sync. `round_step` is the step of the run's newest round, and
// `steps_taken` counts the trainer's steps since its own last round.
void StepTracker::Follow(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
                         Decision* decision) {
  const uint64_t step_before = step_;
  const bool has_heard_peer = event.kind == WEIGHTMESH_EVENT_AFTER_ROUND && event.heard_step != 0;
  // Whether the replica may stay below `round_step`, and must still plan its next round from there.
  bool plans_from_round_step = false;
  if (event.rejoined != 0) {
    TakeOver(event, round_step);
  } else if (event.has_founded != 0) {
    StartRunAt(event.step);
  } else if (has_heard_peer && settings_.is_lockstep) {
    // Only in lockstep mode do replicas average weights of the same round, and so share a step.
    plans_from_round_step = is_joining_ || TrainsUpToNextRound(event);
    CatchUp(event, round_step, steps_taken, decision);
    if (decision->wants_record) return;
  }
  const bool is_consensus = event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  if (is_consensus) TakeAgreedStep(event, decision);
  if (loop_has_own_counter_) FollowSurplus(event, step_before, round_step, steps_taken, decision);
  RememberSync(event, plans_from_round_step ? std::max(step_, round_step) : step_);
  if (is_consensus && event.in_mesh != 0) {
    registers_.EndConsensus();
    attended_consensus_step_ = registers_.consensus_step();
  }
}

// The replicas that start the run together (its founders) have agreed on `step`.
void StepTracker::StartRunAt(uint64_t step) {
  step_ = step;
  if (settings_.founders_are_equal) equal_weights_step_ = step_;
}

// Whether the replica trains up to the others' next round instead of jumping there. It does so with
// local_steps="auto", if no peer's weights are from a later step than its own. A joiner and a loop
// without a stop follow the rules of StepToCatchUp instead.
bool StepTracker::TrainsUpToNextRound(const weightmesh_event& event) const {
  return settings_.is_auto() && event.has_stop != 0 && !is_joining_ && event.heard_step <= step_;
}

// After a round that has brought a peer's step, jumps ahead if necessary, and completes a join.
// The jump must not pass a consensus that the others have begun since their last round. Only their
// record shows that. So before a jump this only sets `wants_record`, and the event is repeated.
void StepTracker::CatchUp(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
                          Decision* decision) {
  const uint64_t target =
      TrainsUpToNextRound(event) ? step_ : StepToCatchUp(event, round_step, steps_taken);
  decision->wants_record = event.has_asked == 0 && target > step_;
  if (decision->wants_record) return;
  decision->skipped = target - std::min(target, step_);
  step_ += decision->skipped;
  is_joining_ = false;
}

// Takes the step of a consensus, which may be lower than this replica's. The weights are equal
// only if the consensus has succeeded (`has_agreed`).
void StepTracker::TakeAgreedStep(const weightmesh_event& event, Decision* decision) {
  if (event.agreed_step == 0) return;  // the consensus has reported no step
  if (event.rejoined == 0)
    decision->skipped = event.agreed_step - std::min(event.agreed_step, step_);
  step_ = event.agreed_step;
  if (event.has_agreed == 0) return;
  equal_weights_step_ = step_;
  late_calls_.BeginAt(step_);
}

// Fills `last_`, from which the planners compute the next round. They count from `plan_from_step`,
// or from the step of copied weights into which no round was averaged yet (`event.round` is 0).
void StepTracker::RememberSync(const weightmesh_event& event, uint64_t plan_from_step) {
  const bool is_round = event.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  if (is_round) ++rounds_since_join_;
  last_ = {.kind = event.kind,
           .in_mesh = event.in_mesh != 0,
           .has_taken_over = event.rejoined != 0 && event.round == 0,
           .was_consensus_without_round = event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS &&
                                          event.in_mesh != 0 && event.rejoined == 0 &&
                                          event.round == 0,
           .received_step = event.heard_step,
           .rounds_before = is_round ? 0 : std::min(event.rounds_before, kRoundsBeforeMax)};
  last_.round_step = last_.has_taken_over ? event.step : plan_from_step;
}

// Updates the surplus of a loop with its own counter. A jump adds to the surplus, and each round
// shows whether the others still train. While they have stopped, the surplus holds the step at
// theirs.
void StepTracker::FollowSurplus(const weightmesh_event& event, uint64_t step_before,
                                uint64_t round_step, uint64_t steps_taken, Decision* decision) {
  // An entry or a consensus shows that the others have not stopped for good.
  if (event.kind != WEIGHTMESH_EVENT_AFTER_ROUND) return surplus_.Meet(step_);
  const bool has_jumped_again = surplus_.steps() != 0 && step_ > step_before;
  if (event.rejoined != 0 || has_jumped_again) return surplus_.Jump(step_before, step_);
  // A round that was not averaged in (`round` is 0) shows nothing about the others.
  if (event.in_mesh == 0 || event.round == 0) return;
  silent_rounds_ = event.heard_step == 0 ? silent_rounds_ + 1 : 0;
  Surplus::Others others = {.heard_step = event.heard_step,
                            .round_step = round_step,
                            .stride = std::max<uint64_t>(steps_taken, 1)};
  if (ConsensusIsDue()) others.waits_at = registers_.consensus_step();
  // Except with "auto", silence alone does not hold the step. The others may only pause, and this
  // replica's rising step then tells them that their weights are outdated.
  const bool is_only_one_left = silent_rounds_ > 0 && event.replicas == 1;
  others.have_stopped = is_only_one_left || (settings_.is_auto() && silent_rounds_ > 1);
  const uint64_t counted = step_;
  step_ = surplus_.Follow(step_, others);
  decision->skipped += step_ - std::min(step_, counted);
}

// The step to which the replica jumps after a round that has brought a peer's step. A result at or
// below its own step means no jump.
uint64_t StepTracker::StepToCatchUp(const weightmesh_event& event, uint64_t round_step,
                                    uint64_t steps_taken) const {
  const bool has_stop = event.has_stop != 0;
  uint64_t target = step_;  // without a stop, only a joiner jumps
  if (is_joining_ && steps_taken == 0) {
    // The joiner has not trained since its last round. The others may not have reached `round_step`
    // yet, and a replica that is ahead would make them all skip.
    target = event.heard_step;
  } else if (is_joining_ && (!has_stop || event.heard_step > event.stop)) {
    target = round_step;  // a stop that the run has already passed does not hold a joiner back
  } else if (has_stop) {
    target = std::min(round_step, event.stop);
  }
  // If the others wait in a consensus, the jump ends one step before it. The trainer's loop then
  // takes that step itself, and so gets to its own call of the consensus.
  const int64_t consensus = registers_.consensus_step();
  const bool have_peers_passed_it = static_cast<int64_t>(event.heard_step) > consensus;
  if (ConsensusIsDue() && !have_peers_passed_it) {
    target = std::min(target, static_cast<uint64_t>(consensus) - 1);
  }
  return target;
}

// The others' weights have replaced this replica's, so it takes their step (`event.step`), or a
// later one that they are known to have reached.
void StepTracker::TakeOver(const weightmesh_event& event, uint64_t round_step) {
  step_ = std::max(event.step, round_step);
  // Outside of a round, the other replica's record is newer than the weights. In a round, the
  // others may have trained on since it was written.
  if (event.record != nullptr && event.kind != WEIGHTMESH_EVENT_AFTER_ROUND) {
    step_ = std::max(step_, event.record->step);
  }
  // The new registers may name an earlier consensus than this replica's last one.
  attended_consensus_step_ = std::min(attended_consensus_step_, registers_.consensus_step());
  // The step is certain only if a round has brought a peer's step.
  is_joining_ = event.heard_step == 0;
  rounds_since_join_ = 0;
}

// Treats the replica as a joiner, whose step may be too low until its next round.
void StepTracker::BeginJoining() {
  is_joining_ = true;
  rounds_since_join_ = 0;
}

}  // namespace weightmesh::client
