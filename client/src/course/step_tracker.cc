// Keeps a replica's step counter in line with the rest of its run, so that all learning-rate
// schedules agree and all replicas finish together.
//
// After each sync, Follow compares the step with the one heard from the peers. A replica that is
// behind jumps ahead, but never past its stop, or past a consensus for which others wait.
//
// A loop such as `for i in range(400)` gives no stop, and does not notice a jump. It then has a
// *surplus* of iterations, during which the step is held at the run's end (Surplus). It also asks
// for each consensus too late, which LateCalls recognizes.
//
// Terms:
// - A *round* is one sync, in which each replica exchanges weights with a few peers.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - The *stop* is the step at which the trainer's loop ends, if the trainer says so.
// - The *registers* (`marks` in the C interface) are a few words that travel with each round. Every
//   replica keeps the largest value that it has seen, so all come to agree without a leader.
// - A *record* is a planner's saved state, from a checkpoint or from another replica.
// - An *event* reports a sync to the planner. `in_mesh` says that the replica is connected to its
//   run, and `rejoined` that the others' weights have replaced its own. `heard_step` is the highest
//   step among the peers' weights that have arrived, or 0.
// - The *founders* start a run together. A *joiner* copies their weights later, and its step may be
//   too low until its first round (has_joined_).
// - "auto" is the mode local_steps="auto", in which rounds carry no weights.
//
// The planner calls Count for each training step, AdviseOnConsensus before a consensus, and
// ReceiveRegisters and then Follow after each sync. Answers go into its `decision`. State:
// - One register has the step of the run's newest consensus, and whether that is over.
//   `own_consensus_` is the step of the last one in which this replica took part.
// - `equal_step_` is the last step at which all replicas had equal weights.
// - `counts_itself_` says that the loop gives no stop. `last_` describes the last sync.
// - `round_step` is the step of the run's newest round, and `steps_taken` counts the trainer's
//   steps since its own last round.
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
  counts_itself_ = !has_stop;
  // A loop with a stop reads the step, and so never lags.
  late_calls_.CountIteration(step_);
  if (has_stop) {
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
  return !registers_.consensus_is_over() && registers_.consensus_step() > own_consensus_;
}

// The trainer wants a consensus. It should wait for one (AGREE), unless the one that it means lies
// in the past: its stop is before the current step, or its loop lags behind the run.
void StepTracker::AdviseOnConsensus(const weightmesh_event& event, Decision* decision) {
  if (event.has_stop != 0 && event.stop < step_) {
    decision->advice = equal_step_ == step_ ? WEIGHTMESH_ALREADY_EQUAL : WEIGHTMESH_MISSED;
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

// Replaces the registers with those that the sync has brought, unless the replica is disconnected.
void StepTracker::ReceiveRegisters(const weightmesh_event& event) {
  const MaxRegisters before = registers_;
  if (event.in_mesh != 0 || event.rejoined != 0) {
    registers_ = {};
    registers_.Raise(event.marks);
  }
  // Two values are known only here, and must survive: a consensus that was learned from another
  // replica's record, and the sync interval that a founder has read from its checkpoint.
  // `has_asked` marks an event that is repeated after such a record was fetched.
  if (event.has_asked != 0)
    registers_.Raise(MaxRegisters::kConsensus, before[MaxRegisters::kConsensus]);
  if (event.has_founded != 0)
    registers_.Raise(MaxRegisters::kLocalSteps, before[MaxRegisters::kLocalSteps]);
  if (registers_.consensus_is_over() && registers_.consensus_step() > 0)
    late_calls_.NoteEnded(registers_.consensus_step());
}

// Moves the step after the replica's entry into the run, a round or a consensus:
// - If it has taken over the others' weights (`rejoined`), it takes their step.
// - If it has started the run with them (`has_founded`), it takes the step that they have agreed
//   on.
// - After a round it catches up with the step that it has heard.
// - After a consensus it takes the agreed step, which may be lower.
void StepTracker::Follow(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
                         Decision* decision) {
  const bool is_round = event.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  const uint64_t step_before = step_;
  uint64_t known_round_step = 0;
  if (event.rejoined != 0) {
    TakeOver(event);
    step_ = std::max(step_, round_step);
  } else if (event.has_founded != 0) {
    step_ = event.step;
    if (settings_.founders_are_equal) equal_step_ = step_;
  } else if (is_round && event.heard_step != 0 && settings_.is_lockstep) {
    // With "auto", a replica that nobody has passed skips nothing.
    const bool keeps_up =
        settings_.is_auto() && event.has_stop != 0 && !has_joined_ && event.heard_step <= step_;
    const uint64_t target = keeps_up ? step_ : StepToCatchUp(event, round_step, steps_taken);
    // The jump must not pass a consensus that the others have begun since their last round. Only
    // their record shows that, so the event is repeated with one.
    decision->wants_record = event.has_asked == 0 && target > step_;
    if (decision->wants_record) return;
    decision->skipped = target - std::min(target, step_);
    step_ += decision->skipped;
    if (has_joined_ || keeps_up) known_round_step = round_step;
    has_joined_ = false;
  }
  if (event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS && event.agreed_step != 0) {
    if (event.rejoined == 0)
      decision->skipped = event.agreed_step - std::min(event.agreed_step, step_);
    step_ = event.agreed_step;
    if (event.has_agreed != 0) {
      equal_step_ = step_;
      late_calls_.BeginAt(step_);
    }
  }
  // The rest notes what this sync has shown, for the planners and for the next one.
  if (counts_itself_) FollowSurplus(event, step_before, round_step, steps_taken, decision);
  if (is_round) ++rounds_since_join_;
  last_ = {.kind = event.kind,
           .in_mesh = event.in_mesh != 0,
           .has_taken_over = event.rejoined != 0 && event.round == 0,
           .received_step = event.heard_step,
           .rounds_before = is_round ? 0 : std::min(event.rounds_before, kRoundsBeforeMax)};
  last_.round_step = last_.has_taken_over ? event.step : std::max(step_, known_round_step);
  if (event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS && event.in_mesh != 0) {
    registers_.EndConsensus();
    own_consensus_ = registers_.consensus_step();
  }
}

// For a loop with its own counter: a jump adds to its surplus, and each round shows whether the
// others still train. They count as stopped if this replica is the only one left, or with "auto" if
// two rounds bring no step. In other modes they may only pause, and the step must go on, because
// that tells them that their weights are outdated.
void StepTracker::FollowSurplus(const weightmesh_event& event, uint64_t step_before,
                                uint64_t round_step, uint64_t steps_taken, Decision* decision) {
  // An entry or a consensus shows that the others have not stopped for good.
  if (event.kind != WEIGHTMESH_EVENT_AFTER_ROUND) return surplus_.Meet(step_);
  if (event.rejoined != 0 || (surplus_.steps() != 0 && step_ > step_before))
    return surplus_.Jump(step_before, step_);
  if (event.in_mesh == 0 || event.round == 0) return;
  silent_rounds_ = event.heard_step == 0 ? silent_rounds_ + 1 : 0;
  Surplus::Others others = {.heard_step = event.heard_step,
                            .round_step = round_step,
                            .stride = std::max<uint64_t>(steps_taken, 1)};
  if (ConsensusIsDue()) others.waits_at = registers_.consensus_step();
  others.have_stopped =
      silent_rounds_ > 0 && (event.replicas == 1 || (settings_.is_auto() && silent_rounds_ > 1));
  const uint64_t counted = step_;
  step_ = surplus_.Follow(step_, others);
  decision->skipped += step_ - std::min(step_, counted);
}

// The step to which the replica jumps after a round. That is normally the run's newest round, but
// not beyond its stop. Without a stop, only a joiner jumps. It also stays one step before a
// consensus that is due, because the trainer's loop must see the step that leads to it.
uint64_t StepTracker::StepToCatchUp(const weightmesh_event& event, uint64_t round_step,
                                    uint64_t steps_taken) const {
  const uint64_t stop = event.has_stop != 0 ? event.stop : 0;
  uint64_t target = std::min(round_step, stop);
  // A joiner catches up even without a stop. Before its first step, it goes only as far as it has
  // heard.
  if (has_joined_ && steps_taken == 0) {
    target = event.heard_step;  // the others may not have reached round_step yet
  } else if (has_joined_ && event.heard_step > stop) {
    target = round_step;
  }
  const int64_t consensus = registers_.consensus_step();
  if (ConsensusIsDue() && static_cast<int64_t>(event.heard_step) <= consensus) {
    target = std::min(target, static_cast<uint64_t>(consensus) - 1);
  }
  return target;
}

// The others' weights have replaced this replica's, so it takes their step.
void StepTracker::TakeOver(const weightmesh_event& event) {
  step_ = event.step;
  // Outside of a round, the other replica's record is newer than the weights. In a round, the
  // others may have trained on since it was written.
  if (event.record != nullptr && event.kind != WEIGHTMESH_EVENT_AFTER_ROUND) {
    step_ = std::max(step_, event.record->step);
  }
  // The new registers may name an earlier consensus than this replica's last one.
  own_consensus_ = std::min(own_consensus_, registers_.consensus_step());
  // The step is certain only if a round has brought a peer's step.
  has_joined_ = event.heard_step == 0;
  rounds_since_join_ = 0;
}

// Treats the replica as a joiner, whose step may be too low until its next round.
void StepTracker::BecomeJoined() {
  has_joined_ = true;
  rounds_since_join_ = 0;
}

}  // namespace weightmesh::client
