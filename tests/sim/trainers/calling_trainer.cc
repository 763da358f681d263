// Implements CallingTrainer (calling_trainer.h), a simulated trainer that trains in loops and calls
// consensuses between them. It goes through the rounds of a call as
// client/src/consensus/consensus.cc does.
//
// A *consensus* is an exact average of all replicas, and a *stop* is the step at which a loop ends.
//
// StepTrainer's `phase_` covers the entry into the run, and each exchange of weights (a *round*).
// The script acts only between those, in Phase::kComputing; AdvanceScript lists its states. In a
// *meeting*, the daemon says whether a consensus needs another round.
//
// `arena_` is the memory that is shared with the daemon, and `caller_` the input of the library's
// rules for a consensus. `keeper_` is the library's StepKeeper, which tracks the version of the
// weights. *Marks* are numbers that travel with the weights.
#include "tests/sim/trainers/calling_trainer.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh::sim {

CallingTrainer::CallingTrainer(SimNode* node, FoundingRecord founding, const CallScript& script,
                               uint64_t seed)
    : StepTrainer(node, absl::StrCat("machine ", node->index()), std::move(founding), {},
                  script.step_time),
      script_(script),
      rng_(Hash64({seed, node->index()})) {
  client::CourseSettings settings;
  settings.local_steps = script.local_steps;
  settings.warm_up_end = 0;
  planner_ = client::SyncPlanner(settings, 0, nullptr);
}

uint64_t CallingTrainer::shared_step() const {
  weightmesh_totals totals = {};
  keeper_.Describe(&totals);
  return totals.shared_step;
}

weightmesh_event CallingTrainer::EventOf(weightmesh_event_kind kind) const {
  weightmesh_event event = {};
  event.kind = kind;
  event.in_mesh = 1;
  event.has_stop = !script_.counts_itself;
  event.stop = script_.counts_itself ? 0 : stop_;
  event.step = model_.step;
  std::ranges::copy(keeper_.own().marks, event.marks);
  return event;
}

// Gives an event to the real planner, and adopts the step and the marks of its new plan.
void CallingTrainer::Apply(const weightmesh_event& event) {
  (void)client::CourseDriver(&planner_, &plan_, this).Apply(event);
  model_.step = plan_.step;
  StepRecord record{.step = model_.step};
  std::ranges::copy(plan_.marks, record.marks.begin());
  keeper_.Set(record);
}

// Tells `keeper_` how many replicas the run has. The daemon does not count this replica before its
// first round, so it is added here.
void CallingTrainer::UpdateMembership() {
  const bool is_uncounted = arena_->active_from > Next(arena_->newest_round);
  keeper_.See(lineage(), std::max(replicas() + (is_uncounted ? 1 : 0), 1U), is_apart());
}

// Runs after each entry into the run. If a rejoin has interrupted a consensus, that begins anew.
void CallingTrainer::BeginTraining() {
  // The library rejoins within a round, which tells the planner that the loop has not jumped.
  const bool is_in_loop =
      script_.counts_itself && stop_ != 0 && script_state_ == ScriptState::kTraining;
  weightmesh_event event =
      EventOf(is_in_loop ? WEIGHTMESH_EVENT_AFTER_ROUND : WEIGHTMESH_EVENT_AFTER_ENTRY);
  if (joins_) {
    event.rejoined = 1;
    event.rounds_before = Value(round_) - std::min(Value(round_), arena_->page.heard.round);
  } else {
    event.has_founded = 1;
  }
  Apply(event);
  phase_ = Phase::kComputing;
  step_ends_at_ = now_ + script_.step_time;
  meetings_ = 0;
  keeper_.Attach();
  UpdateMembership();
  caller_.is_unchanged = false;
  if (stop_ == 0) {  // the first entry
    stop_ = script_.epoch * (script_.keeps_past_stops ? 1 : model_.step / script_.epoch + 1);
    saved_at_ = now_;
  }
  if (script_state_ == ScriptState::kMeeting || script_state_ == ScriptState::kAveraging)
    RequestMeeting(/*first=*/true);
}

void CallingTrainer::Poll(absl::Duration now) {
  if (phase_ != Phase::kComputing && phase_ != Phase::kCollecting) return StepTrainer::Poll(now);
  now_ = now;
  if (now < paused_until_) return;
  if (phase_ == Phase::kComputing) return AdvanceScript();
  if (arena_->collected_round == round_) EndRound();
}

// REQUIRES: no round is open, and the trainer does not pause.
void CallingTrainer::AdvanceScript() {
  switch (script_state_) {
    case ScriptState::kTraining:
      return FollowScript();
    case ScriptState::kValidating:  // the evaluation at the loop's end is over
      return BeginCall(stop_);
    case ScriptState::kMeeting:  // waits until the daemon has answered all requests
      if (arena_->page.meetings >= meetings_) EndMeeting();
      return;
    case ScriptState::kAveraging:  // one round of the consensus is over
      return RequestMeeting(/*first=*/false);
  }
}

// Does the script's next action: it ends, begins a call, or takes a step.
void CallingTrainer::FollowScript() {
  const bool is_extra = script_.extra_call != 0 && model_.step >= script_.extra_call;
  ends_loop_ = script_.counts_itself ? iterations_ >= script_.epoch : model_.step >= stop_;
  if (stop_ > script_.steps) {
    Kill();
  } else if (ends_loop_ && stop_ == script_.left_out_call) {
    stop_ += script_.epoch;
  } else if (ends_loop_) {
    BeginValidation();
  } else if (is_extra || now_ >= saved_at_ + script_.period) {
    if (is_extra) script_.extra_call = 0;
    BeginCall(model_.step);
  } else if (now_ >= step_ends_at_) {
    TrainOneStep();
  }
}

// Pauses as a script that evaluates its model. A stop that the model has passed gets no pause.
void CallingTrainer::BeginValidation() {
  script_state_ = ScriptState::kValidating;
  if (model_.step > stop_) return;
  const absl::Duration delay = stop_ == script_.late_call ? kLateCallDelay : absl::ZeroDuration();
  PauseUntil(now_ + script_.validation + delay);
}

void CallingTrainer::TrainOneStep() {
  ++steps_taken_;
  ++iterations_;
  ++model_.training;
  model_.origin += rng_.Unit();
  caller_.is_unchanged = false;
  step_ends_at_ = now_ + script_.step_time;
  keeper_.set_stop(script_.counts_itself ? 0 : stop_);
  Apply(EventOf(WEIGHTMESH_EVENT_STEP));
  if (plan_.is_round_due != 0) Publish();
}

// Averages the values that have arrived into the model, or copies them if the daemon says so.
void CallingTrainer::EndRound() {
  const std::vector<std::optional<double>> values = TakeDelivered();
  for (const auto& [own, peer] :
       {std::pair(&model_.origin, values[0]), std::pair(&model_.training, values[1])}) {
    if (peer.has_value())
      *own = arena_->tree.copies ? *peer : *own + arena_->alpha * (*peer - *own);
  }
  phase_ = Phase::kComputing;
  step_ends_at_ = now_ + script_.step_time;
  UpdateMembership();
  keeper_.Mixed(arena_->page.heard, model_.step);
  if (script_state_ != ScriptState::kTraining) return;
  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_ROUND);
  event.round = Value(round_);
  event.heard_step = arena_->page.heard.step;
  event.replicas = replicas();
  Apply(event);
}

void CallingTrainer::BeginCall(uint64_t stop) {
  calls_.push_back({.called_at = stop});
  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_BEFORE_CONSENSUS);
  event.stop = stop;
  Apply(event);
  if (plan_.advice == WEIGHTMESH_AGREE) return RequestMeeting(/*first=*/true);
  EndCall(plan_.advice == WEIGHTMESH_ALREADY_EQUAL);
}

// Asks the daemon how the consensus goes on. `first` begins a new attempt.
void CallingTrainer::RequestMeeting(bool first) {
  if (first) {
    caller_ = {.counts_steps = true,
               .step = model_.step,
               .stop = keeper_.stop(),
               .timeout_ms = 0,
               .is_unchanged = caller_.is_unchanged};
    called_at_ = now_;
    first_round_ = kNoRound;
  }
  const uint64_t digest = Hash64({std::bit_cast<uint64_t>(model_.origin)});
  PostToDaemon(MeetingRequested{.attach = attach_,
                                .first = first,
                                .way = ConsensusWay::kTree,
                                .digest = digest,
                                .step = std::max<uint64_t>(caller_.step, 1),
                                .stop = caller_.stop,
                                .terms = client::TermsOf(caller_)});
  ++meetings_;
  script_state_ = ScriptState::kMeeting;
}

// Acts on the daemon's answer: takes another round, or concludes the call by the library's rules.
void CallingTrainer::EndMeeting() {
  const UpdatePage& page = arena_->page;
  const bool is_mean_complete =
      has_begun_averaging() && page.agreed_at >= first_round_ && round_ >= page.agreed_at;
  if (client::EndsWithoutMean(page.meeting.state) || is_mean_complete) return ConcludeAttempt();
  if (page.all_have_met && has_begun_averaging() && caller_.step == script_.dies_in_call)
    return Kill();
  BeginAveragingRound();
}

void CallingTrainer::BeginAveragingRound() {
  const bool is_first = !has_begun_averaging();
  const Round round = std::max(arena_->next_round, Next(round_));
  if (is_first) first_round_ = round;
  PostToDaemon(
      AgreementWanted{.attach = attach_, .round = round, .distance = 0, .first = is_first});
  script_state_ = ScriptState::kAveraging;
  Publish();
}

// Ends the call, or begins another attempt if the library's rules find this one early.
void CallingTrainer::ConcludeAttempt() {
  const UpdatePage& page = arena_->page;
  const ConsensusState state = page.meeting.state;
  CallReport& report = calls_.back();
  report.longest_wait = std::max(report.longest_wait, now_ - called_at_);
  if (state == ConsensusState::kUnchanged) return EndCall(/*has_agreed=*/true);
  const client::Conclusion conclusion =
      client::Conclude(caller_, {state, Worse(page.meeting.census, keeper_.census())},
                       page.agreed_replicas, page.agreed_step);
  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_CONSENSUS);
  event.agreed_step = conclusion.step;
  event.has_agreed = conclusion.status.ok();
  caller_.is_unchanged = conclusion.status.ok();
  if (conclusion.status.ok()) keeper_.Agreed(conclusion.step);
  Apply(event);
  report.is_half = conclusion.is_half;
  if (conclusion.is_early) return RequestMeeting(/*first=*/true);
  EndCall(conclusion.status.ok());
}

void CallingTrainer::EndCall(bool has_agreed) {
  calls_.back().has_agreed = has_agreed;
  calls_.back().model = model_;
  script_state_ = ScriptState::kTraining;
  if (ends_loop_ && (script_.counts_itself || model_.step == stop_))
    PauseUntil(now_ + script_.writing);
  if (ends_loop_) {
    stop_ += script_.epoch;
    iterations_ = 0;
  }
  saved_at_ = now_;
  step_ends_at_ = std::max(now_, paused_until_) + script_.step_time;
}

}  // namespace weightmesh::sim
