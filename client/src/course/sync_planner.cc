// The state machine that decides when a replica syncs. The trainer submits *events* to Handle, and
// gets back a *plan* with its step and whether a round is due. The usual cycle is:
//
//   STEP          counts a training step, until the stride is over
//   BEFORE_ROUND  adds this replica's speed to the registers that it sends
//   AFTER_ROUND   catches up with the others' step (CatchUpAfterSync)
//   MEASURED      plans the next stride from the measured times (PlanStride)
//
// Terms:
// - A *round* is one sync, in which each replica exchanges weights with a few peers.
// - The *stride* is the number of steps between two rounds.
// - The *run's step* is the step number that all replicas share. A replica that is slow or has
//   paused skips steps to keep up with it.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - The *stop* is the step at which the trainer's loop ends, if the trainer says so.
// - The *registers* (`marks` in the C interface) are a few words that travel with each round. Every
//   replica keeps the largest value that it has seen, so all come to agree without a leader.
// - A *record* is a planner's saved state, from a checkpoint or from another replica.
// - With *fragments*, each round carries one part of the model, and otherwise all of it.
// - With local_steps="auto", weights travel by another path. Rounds are then empty, and only keep
//   the replicas at the same step.
// - An event's `in_mesh` says that the replica is connected to its run, `has_founded` that it has
//   started the run, and `rejoined` that the others' weights have replaced its own.
//
// The components:
// - `tracker_` has the step, the registers, and in last() the outcome of the last sync.
// - `fragments_` or `whole_model_` chooses the stride, and `stride_` counts it down. Both begin
//   with a *warm-up phase* of frequent syncs without the outer optimizer.
// - `pace_` (fixed local steps) or `step_pace_` ("auto") compares this replica's speed with the
//   fastest one's, through the register kPace.
// - With "auto", the trainer runs the last three events after every step, because weights move
//   then. Only the cycle at the end of a stride is a round. `calls_` tells the two kinds apart.
//
// Some decisions need another replica's record. The plan then has `wants_record`, and the caller
// submits the event RECORD, and repeats the first event with `has_asked`.
#include "client/src/course/sync_planner.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace weightmesh::client {
namespace {

// If each weight is synced fewer times than this, a run gains little from its replicas.
constexpr uint64_t kFewExchanges = 4;

// Rejects an event with a value out of range, before it can change any state.
Status CheckEvent(const weightmesh_event& event) {
  constexpr uint64_t kFirstKind = WEIGHTMESH_EVENT_RESUME;
  constexpr uint64_t kLastKind = WEIGHTMESH_EVENT_MEASURED;
  if (event.kind < kFirstKind || event.kind > kLastKind) {
    return Invalid("event.kind is " + std::to_string(event.kind) +
                   ": give a weightmesh_event_kind");
  }
  if (event.kind == WEIGHTMESH_EVENT_RECORD && event.record == nullptr) {
    return Invalid("event.record is null: pass the record of another replica");
  }
  const uint64_t recorded = event.record != nullptr ? event.record->step : 0;
  if (std::max({event.step, event.heard_step, event.agreed_step, recorded}) >=
      MaxRegisters::kStepEnd) {
    return Invalid("a step of the event is 2^47 or more: a course ends before that");
  }
  for (const double seconds : {event.transfer_seconds, event.train_seconds}) {
    if (!std::isfinite(seconds) || seconds < 0) {
      return Invalid("a time of the event is " + std::to_string(seconds) +
                     ": give finite seconds, at least 0");
    }
  }
  return {};
}

}  // namespace

SyncPlanner::SyncPlanner(const CourseSettings& settings, uint64_t step,
                         const weightmesh_record* record)
    : settings_(settings) {
  pace_ = Pace(has_fragments() ? LocalSteps() : std::max<uint64_t>(settings.local_steps, 1));
  Resume(step, record);
}

// Passes the event to the component that it concerns, and returns the resulting plan. `offered_`
// collects register values that go only with the next sync, and `decision` the answers that concern
// only this event.
Status SyncPlanner::Handle(weightmesh_event event, weightmesh_plan* plan) {
  if (Status status = CheckEvent(event); !status.ok()) return status;
  offered_ = {};
  // Only with "auto" is a call due, from each training step until its MEASURED.
  const bool has_time_of_step = event.kind == WEIGHTMESH_EVENT_MEASURED && calls_.is_due();
  if (has_time_of_step) step_pace_.AddStep(event.train_seconds);
  // Absorb adds the training time of the stride's earlier steps to `event`. It returns true for an
  // AFTER_ROUND or MEASURED in the middle of a stride, which needs no planning.
  if (settings_.is_auto() && calls_.Absorb(&event)) {
    *plan = Plan();
    return {};
  }
  Decision decision;
  switch (event.kind) {
    case WEIGHTMESH_EVENT_RESUME:
      Resume(event.step, event.record);
      break;
    case WEIGHTMESH_EVENT_LOSS:
      AddLoss(event.loss);
      break;
    case WEIGHTMESH_EVENT_MARKS:
      RaiseRegisters(event.marks);
      break;
    // Another replica's record tells of a consensus and of the learning rate's last rise.
    case WEIGHTMESH_EVENT_RECORD:
      tracker_.registers().Raise(MaxRegisters::kConsensus,
                                 event.record->marks[MaxRegisters::kConsensus]);
      fragments_.RaiseLastRise(event.record->warm_up_steps);
      break;
    case WEIGHTMESH_EVENT_STEP:
      CountStep(event, &decision);
      break;
    case WEIGHTMESH_EVENT_BEFORE_ROUND: {
      // A replica may consist of several processes, whose planners must keep equal state. Their
      // times differ in this event, so the measurement goes into a copy of `pace_`.
      Pace pace = pace_;
      offered_[MaxRegisters::kPace] = settings_.is_auto()
                                          ? step_pace_.Offer(PaceRound())
                                          : MeasureSpeed(event.train_seconds, &pace);
      break;
    }
    case WEIGHTMESH_EVENT_BEFORE_CONSENSUS:
      tracker_.AdviseOnConsensus(event, &decision);
      // The register kConsensus tells the others that this replica waits in a consensus. With the
      // advice LOOP_LAGS it should not wait, but a C trainer may do so anyway.
      if (decision.advice != WEIGHTMESH_AGREE && decision.advice != WEIGHTMESH_LOOP_LAGS) break;
      if (decision.advice == WEIGHTMESH_AGREE) WarnOfFewExchanges(&decision);
      offered_[MaxRegisters::kConsensus] = MaxRegisters::ConsensusAt(tracker_.step());
      break;
    case WEIGHTMESH_EVENT_MEASURED:
      // Without local steps, every step has a round, and there is nothing to plan.
      if (settings_.local_steps != 0) PlanStride(event, &decision);
      break;
    default:  // AFTER_ENTRY, AFTER_ROUND or AFTER_CONSENSUS
      CatchUpAfterSync(event, &decision);
  }
  *plan = Plan();
  plan->skipped = decision.skipped;
  plan->wants_record = decision.wants_record ? 1 : 0;
  plan->advice = decision.advice;
  decision.notice.copy(plan->notice, sizeof plan->notice - 1);
  return {};
}

// The plan for the current state.
weightmesh_plan SyncPlanner::Plan() const {
  auto plan = WEIGHTMESH_INIT(weightmesh_plan);
  plan.step = tracker_.step();
  plan.local_steps = settings_.is_auto() ? calls_.local_steps() : LocalSteps();
  plan.has_outer_step =
      has_fragments() ? tracker_.step() >= fragments_.WarmUpEnd() : whole_model_.has_begun();
  plan.consensus_is_due = tracker_.last().in_mesh && tracker_.ConsensusIsDue();
  std::ranges::copy(RegistersToSend().values(), plan.marks);
  plan.is_round_due = stride_.is_over() || calls_.is_due();
  plan.steps_taken = stride_.taken();
  // Without fragments, the loss curve decides when the warm-up phase ends. It is needed until then.
  plan.wants_loss = settings_.local_steps != 0 && !has_fragments() &&
                    !whole_model_.FirstLocalStep(tracker_).has_value();
  return plan;
}

// The settings for the next round. The outer optimizer's stay 0 during the warm-up phase, which
// turns it off. Afterwards, the library chooses those that the user has not given.
weightmesh_streaming SyncPlanner::Streaming() const {
  auto streaming = WEIGHTMESH_INIT(weightmesh_streaming);
  if (settings_.is_auto()) {
    calls_.Describe(&streaming);
    streaming.run_steps = run_steps_;
  }
  streaming.local_steps = Plan().local_steps;
  if (Plan().has_outer_step == 0) return streaming;
  streaming.outer_rate = settings_.outer_rate.value_or(0);
  streaming.outer_momentum = settings_.outer_momentum.value_or(0);
  if (!settings_.outer_rate.has_value()) streaming.chosen |= WEIGHTMESH_CHOOSE_RATE;
  if (!settings_.outer_momentum.has_value()) streaming.chosen |= WEIGHTMESH_CHOOSE_MOMENTUM;
  return streaming;
}

// The state to store in a checkpoint, or to give to a replica that joins. Resume reads it back.
weightmesh_record SyncPlanner::Record() const {
  auto record = WEIGHTMESH_INIT(weightmesh_record);
  record.step = tracker_.step();
  std::ranges::copy(RegistersToSend().values(), record.marks);
  record.local_steps = settings_.local_steps;
  record.fragments = settings_.fragments;
  // "auto" does not watch the learning rate. It reuses this field for the *regime*, which says
  // whether the run is pretraining or fine-tuning.
  record.warm_up_steps = settings_.is_auto() ? calls_.SaveRegime() : fragments_.last_rise();
  whole_model_.curve().Save(&record);
  return record;
}

// The lasting registers, merged with the values that are offered for the next sync only.
MaxRegisters SyncPlanner::RegistersToSend() const {
  MaxRegisters sent = tracker_.registers();
  sent.Raise(offered_.values());
  return sent;
}

// Restores the state of a checkpoint. Most of it is valid only if the settings are unchanged. Of
// the registers, only the sync interval is restored, because the others describe the replicas and
// the consensuses of the earlier run.
void SyncPlanner::Resume(uint64_t step, const weightmesh_record* record) {
  const weightmesh_record known = record != nullptr ? *record : weightmesh_record{};
  tracker_.set_step(step);
  whole_model_.curve() = LossCurve(known);
  const bool has_same_settings =
      known.local_steps == settings_.local_steps && known.fragments == settings_.fragments;
  tracker_.registers()[MaxRegisters::kLocalSteps] =
      has_same_settings && !settings_.is_auto() ? known.marks[MaxRegisters::kLocalSteps] : 0;
  // With "auto", `warm_up_steps` holds the regime (see Record).
  calls_.LoadRegime(has_same_settings ? known.warm_up_steps : 0);
  // A last rise of 0 is ambiguous. Under the same settings it means that the learning rate has
  // never risen. A run with other settings may simply not have watched the rate, as with "auto",
  // with local_steps_from, or without fragments.
  const bool was_auto = known.local_steps == WEIGHTMESH_LOCAL_STEPS_AUTO;
  const uint64_t last_rise = was_auto ? 0 : known.warm_up_steps;
  const bool lacks_last_rise = step > 0 && last_rise == 0 && !has_same_settings;
  fragments_.Load(last_rise, lacks_last_rise);
}

// Counts a step of the trainer. On a slow replica it stands for several steps of the run. That
// needs a stop, because a loop with its own counter would not notice the skipped steps.
void SyncPlanner::CountStep(const weightmesh_event& event, Decision* decision) {
  has_stop_ = event.has_stop != 0;
  // For how many steps of the run this one may stand, and for how many it does.
  const uint64_t steps_max = has_stop_ ? event.stop - std::min(event.stop, tracker_.step()) : 1;
  uint64_t steps = 1;
  if (settings_.is_auto()) {
    if (has_stop_)
      steps = step_pace_.CountStep(std::max<uint64_t>(std::min(steps_max, stride_.left()), 1));
    stride_.Pass(steps, /*taken=*/1);
    const double speed = has_stop_ ? 1 / step_pace_.slowness() : 1;
    calls_.CountStep(speed, /*ends_round=*/stride_.is_over());
    if (steps > 1) ReportSlownessOnce(std::lround(100 * calls_.speed()), 100, decision);
  } else {
    steps = stride_.CountStep(steps_max);
    if (steps > 1) ReportSlownessOnce(stride_.share(), stride_.length(), decision);
  }
  tracker_.Count(steps, has_stop_, decision);
  run_steps_ = std::max(event.run_steps, has_stop_ ? event.stop : 0);
  decision->skipped = steps - 1;
}

// Tells the user, once, that this replica takes only `share` of every `steps` steps.
void SyncPlanner::ReportSlownessOnce(uint64_t share, uint64_t steps, Decision* decision) {
  if (std::exchange(has_logged_slowness_, true)) return;
  decision->notice = "this replica is slower than others, so it takes " + std::to_string(share) +
                     " of " + std::to_string(steps) +
                     " local steps, and skips the rest. Every schedule must follow the run's step: "
                     "in Python that is mesh.steps, and the schedulers in `state` do so";
}

// Warns if the run seems to end before its weights were synced often enough. Only the first
// consensus is judged, because a later one has more syncs behind it.
void SyncPlanner::WarnOfFewExchanges(Decision* decision) {
  const uint64_t steps = tracker_.step();
  // A consensus before the run's known length (`run_steps_`, or 0) is not its end.
  if (steps == 0 || steps < run_steps_ || has_checked_run_length_) return;
  has_checked_run_length_ = true;
  const uint64_t local_steps = Plan().local_steps;
  // The warm-up phase begins with a default interval, which says nothing about the link.
  const bool is_interval_known = Plan().has_outer_step != 0 || steps > local_steps;
  const bool has_peers = tracker_.last().in_mesh && replicas_ >= 2;
  const bool has_few_syncs =
      local_steps > WEIGHTMESH_FREQUENT_STEPS_MAX && steps < kFewExchanges * local_steps;
  if (!is_interval_known || !has_peers || !has_few_syncs) return;
  // With "auto" and a known length, trainers wait for enough syncs, unless their link is far slower
  // than the others'.
  if (settings_.is_auto() && run_steps_ != 0) {
    decision->notice =
        "this replica's link is too slow to help much: it exchanges a weight every " +
        std::to_string(local_steps) +
        " steps, and a save waits for it. Leave it out, or give it a faster link";
    return;
  }
  decision->notice =
      "a run of " + std::to_string(steps) + " steps is too short for " +
      std::to_string(local_steps) +
      " local steps. If it ends here, its model may be worse than that of one machine, above all "
      "with BatchNorm. Train longer, or " +
      (settings_.is_auto() ? "" : "take local_steps=\"auto\" and ") +
      "loop over mesh.until; in C give the stop";
}

// Moves the step after the replica's entry into the run, a round or a consensus. If it has taken
// over other replicas' weights, it also takes over their record.
void SyncPlanner::CatchUpAfterSync(const weightmesh_event& event, Decision* decision) {
  tracker_.ReceiveRegisters(event);
  // The step of the run's newest round. `heard_step` is that of the peers' weights, or 0 if none
  // have arrived. Fragments travel in the background, so the others are then one round further.
  uint64_t round_step = event.heard_step;
  if (event.kind == WEIGHTMESH_EVENT_AFTER_ROUND && round_step != 0 && has_fragments()) {
    round_step = fragments_.StepOfPublishedRound(event, tracker_);
  }
  if (event.rejoined != 0) {
    // If no record has come with the weights, the replica keeps its own.
    const weightmesh_record record = event.record != nullptr ? *event.record : Record();
    if (event.record != nullptr) whole_model_.curve() = LossCurve(record);
    fragments_.Load(record.warm_up_steps, /*lacks_last_rise=*/false);
    fragments_.BecomeJoined();
  } else if (event.has_founded != 0 && event.step > tracker_.step()) {
    // The run starts from another replica's later checkpoint, whose record is unknown here. So this
    // replica is treated like one that joins.
    Resume(event.step, nullptr);
    tracker_.BeginJoining();
    fragments_.BecomeJoined();
  }
  tracker_.Follow(event, round_step, stride_.taken(), decision);
  // Without local steps, the next round is always one step away. An event that wants a record is
  // repeated, and so must change nothing yet.
  if (settings_.local_steps == 0 && !decision->wants_record) stride_ = {};
}

// Plans the next stride, and how many of its steps this replica takes. A replica that has joined
// may first need another one's record, to learn when the warm-up ends.
void SyncPlanner::PlanStride(const weightmesh_event& event, Decision* decision) {
  decision->wants_record = has_fragments() && fragments_.NeedsLastRise(tracker_) &&
                           !settings_.warm_up_end.has_value() && event.has_asked == 0;
  if (decision->wants_record) return;
  replicas_ = event.replicas;
  if (settings_.is_auto()) return PlanEmptyRound(event, decision);
  // A joiner waits for the rounds before its first. Frequent averages must not put those off.
  if (!has_fragments() && tracker_.last().was_consensus_without_round) return;
  if (tracker_.last().is_round()) MeasureSpeed(event.train_seconds, &pace_);
  // `share` is how many of the local steps this replica has time for.
  const uint64_t share = pace_.Share(tracker_.registers()[MaxRegisters::kPace]);
  const double speed = static_cast<double>(share) / static_cast<double>(pace_.local_steps());
  stride_ = has_fragments() ? fragments_.Plan(event, speed, stride_.taken(), tracker_, decision)
                            : whole_model_.Plan(event, share, tracker_, decision);
}

// PlanStride for "auto". A very slow replica may skip the whole stride. It never skips up to its
// stop or a consensus, because the trainer's loop must see the step that leads there.
void SyncPlanner::PlanEmptyRound(const weightmesh_event& event, Decision* decision) {
  const bool is_round = tracker_.last().is_round();
  if (is_round) {
    step_pace_.EndRound(PaceRound(), tracker_.registers()[MaxRegisters::kPace],
                        event.has_arrived != 0);
  }
  // A replica that skips steps asks for a stride that holds at least one of its own.
  fragments_.set_step_need(has_stop_ ? step_pace_.NeededStride() : 0);
  stride_ = fragments_.Plan(event, calls_.speed(), stride_.taken(), tracker_, decision);
  const uint64_t steps = stride_.length();
  const bool may_skip = is_round && tracker_.last().in_mesh && event.has_stop != 0 &&
                        tracker_.step() + steps < event.stop && !tracker_.ConsensusIsDue();
  if (!may_skip || !step_pace_.SitsOut(steps)) return;
  // The stride is over without any training, so the next round is due at once.
  stride_.Pass(steps, /*taken=*/0);
  tracker_.set_step(tracker_.step() + steps);
  decision->skipped = steps;
}

// The step, the stride and the number of replicas, as `step_pace_` needs them.
StepPace::Round SyncPlanner::PaceRound() const {
  return {.step = tracker_.step(),
          .stride = fragments_.LocalSteps() / settings_.fragments,
          .replicas = replicas_};
}

// Adds the last stride's training time to `pace`, and returns this replica's speed as a value for
// the register kPace, or 0 if there is no new measurement. No steps are skipped while every step
// syncs, so nothing is measured then.
uint64_t SyncPlanner::MeasureSpeed(double seconds, Pace* pace) const {
  if (!has_fragments() && !whole_model_.has_begun()) return 0;
  const uint64_t steps_per_measurement = has_fragments() ? pace->local_steps() : 1;
  return pace->Add(seconds, stride_.taken(), steps_per_measurement, tracker_.step());
}

}  // namespace weightmesh::client
