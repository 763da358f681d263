// The events of a course, and how a replica follows the step of its run.
#include "client/src/course/course.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

Status CheckEvent(const weightmesh_event& event) {
  if (event.kind < WEIGHTMESH_EVENT_RESUME || event.kind > WEIGHTMESH_EVENT_MEASURED) {
    return Invalid("event.kind is " + std::to_string(event.kind) +
                   ": give a weightmesh_event_kind");
  }
  if (event.kind == WEIGHTMESH_EVENT_RECORD && event.record == nullptr) {
    return Invalid("event.record is null: pass the record of another replica");
  }
  const uint64_t recorded = event.record != nullptr ? event.record->step : 0;
  if (std::max({event.step, event.heard_step, recorded}) >= Marks::kStepEnd) {
    return Invalid("a step of the event is 2^47 or more: a course ends before that");
  }
  for (const double seconds : {event.transfer_seconds, event.train_seconds, event.pass_seconds}) {
    if (!std::isfinite(seconds) || seconds < 0) {
      return Invalid("a time of the event is " + std::to_string(seconds) +
                     ": give finite seconds, at least 0");
    }
  }
  return {};
}

}  // namespace

Course::Course(const CourseSettings& settings, uint64_t step, const weightmesh_record* record)
    : settings_(settings) {
  pace_ =
      Pace(settings.fragments != 0 ? LocalSteps() : std::max<uint64_t>(settings.local_steps, 1));
  Resume(step, record);
}

Status Course::Tell(const weightmesh_event& event, weightmesh_plan* plan) {
  if (Status status = CheckEvent(event); !status.ok()) return status;
  offered_ = {};
  Answer answer;
  switch (event.kind) {
    case WEIGHTMESH_EVENT_RESUME:
      Resume(event.step, event.record);
      break;
    case WEIGHTMESH_EVENT_LOSS:
      AddLoss(event.loss);
      break;
    case WEIGHTMESH_EVENT_MARKS:
      RaiseMarks(event.marks);
      break;
    case WEIGHTMESH_EVENT_RECORD:
      marks_.Raise(Marks::kConsensus, event.record->marks[Marks::kConsensus]);
      warm_up_steps_ = std::max(warm_up_steps_, event.record->warm_up_steps);
      break;
    case WEIGHTMESH_EVENT_STEP:
      CountStep(event, &answer);
      break;
    case WEIGHTMESH_EVENT_BEFORE_ROUND: {
      Pace pace = pace_;  // the processes of a replica measure different times
      offered_[Marks::kPace] = AddToPace(event.train_seconds, &pace);
      break;
    }
    case WEIGHTMESH_EVENT_BEFORE_CONSENSUS:
      AdviseOnConsensus(event, &answer);
      break;
    case WEIGHTMESH_EVENT_MEASURED:
      if (settings_.local_steps == 0) break;
      settings_.fragments != 0 ? PlanFragments(event, &answer) : PlanWholeModel(event, &answer);
      break;
    default:
      Follow(event, &answer);
  }
  *plan = Look();
  plan->skipped = answer.skipped;
  plan->wants_record = answer.wants_record ? 1 : 0;
  plan->advice = answer.advice;
  answer.notice.copy(plan->notice, sizeof plan->notice - 1);
  return {};
}

weightmesh_plan Course::Look() const {
  auto plan = WEIGHTMESH_INIT(weightmesh_plan);
  const bool has_fragments = settings_.fragments != 0;
  plan.step = step_;
  plan.local_steps = LocalSteps();
  plan.has_outer_step = has_fragments ? step_ >= StartEnd() : has_begun_;
  plan.consensus_is_due = last_.in_mesh && ConsensusIsDue();
  const Marks marks = MarksToTell();
  std::ranges::copy(marks.values(), plan.marks);
  plan.is_round_due = interval_.is_over();
  plan.steps_taken = interval_.taken();
  plan.wants_loss = settings_.local_steps != 0 && !has_fragments && !FirstLocalStep().has_value();
  return plan;
}

weightmesh_streaming Course::Streaming() const {
  auto streaming = WEIGHTMESH_INIT(weightmesh_streaming);
  streaming.peers = rhythm_.has_value() && rhythm_->has_one_peer ? 1 : 0;
  streaming.local_steps = LocalSteps();
  if (step_ < StartEnd()) return streaming;
  streaming.outer_rate = settings_.outer_rate.value_or(0);
  streaming.outer_momentum = settings_.outer_momentum.value_or(0);
  if (!settings_.outer_rate.has_value()) streaming.chosen |= WEIGHTMESH_CHOOSE_RATE;
  if (!settings_.outer_momentum.has_value()) streaming.chosen |= WEIGHTMESH_CHOOSE_MOMENTUM;
  return streaming;
}

weightmesh_record Course::Record() const {
  auto record = WEIGHTMESH_INIT(weightmesh_record);
  record.step = step_;
  const Marks marks = MarksToTell();
  std::ranges::copy(marks.values(), record.marks);
  record.local_steps = settings_.local_steps;
  record.fragments = settings_.fragments;
  record.warm_up_steps = warm_up_steps_;
  curve_.Save(&record);
  return record;
}

Marks Course::MarksToTell() const {
  Marks marks = marks_;
  marks.Raise(offered_.values());
  return marks;
}

// The other marks tell of replicas and calls that have ended with the earlier run.
void Course::Resume(uint64_t step, const weightmesh_record* record) {
  const weightmesh_record known = record != nullptr ? *record : weightmesh_record{};
  step_ = step;
  warm_up_steps_ = known.warm_up_steps;
  curve_ = LossCurve(known);
  const bool fits =
      known.local_steps == settings_.local_steps && known.fragments == settings_.fragments;
  marks_[Marks::kLocalSteps] = fits ? known.marks[Marks::kLocalSteps] : 0;
  // A course with a given start or without fragments has not watched the warm-up.
  lacks_record_ = step > 0 && known.warm_up_steps == 0 && !fits;
}

void Course::CountStep(const weightmesh_event& event, Answer* answer) {
  const uint64_t left = event.has_stop != 0 ? event.stop - std::min(event.stop, step_) : 1;
  const uint64_t steps = interval_.CountStep(left);
  step_ += steps;
  rounds_in_step_ = 0;
  answer->skipped = steps - 1;
  if (steps == 1 || has_told_slow_) return;
  has_told_slow_ = true;
  answer->notice = "this replica is slower than others, so it takes " +
                   std::to_string(interval_.share()) + " of " + std::to_string(interval_.length()) +
                   " local steps, and skips the rest. Every schedule must follow the run's step: "
                   "in Python that is mesh.steps, and the schedulers in `state` do so";
}

bool Course::ConsensusIsDue() const {
  return !marks_.consensus_is_over() && marks_.consensus_step() > own_consensus_;
}

void Course::AdviseOnConsensus(const weightmesh_event& event, Answer* answer) {
  if (event.has_stop != 0 && event.stop < step_) {
    const bool is_equal = founded_at_ == step_ && settings_.founders_are_equal;
    answer->advice = is_equal ? WEIGHTMESH_ALREADY_EQUAL : WEIGHTMESH_MISSED;
    return;
  }
  if (event.has_stop != 0) {
    // The others may have ended it, and have not exchanged since. Then only a record tells.
    answer->wants_record = event.has_asked == 0;
    if (answer->wants_record) return;
    const auto stop = static_cast<int64_t>(std::min(event.stop, Marks::kStepEnd));
    const int64_t newest = marks_.consensus_step();
    if (stop > own_consensus_ &&
        (newest > stop || (newest == stop && marks_.consensus_is_over()))) {
      answer->advice = WEIGHTMESH_MISSED;
      return;
    }
  }
  answer->advice = WEIGHTMESH_AGREE;
  offered_[Marks::kConsensus] = Marks::ConsensusAt(step_);
}

void Course::Follow(const weightmesh_event& event, Answer* answer) {
  const bool is_round = event.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  const Marks before = marks_;
  if (event.in_mesh != 0 || event.rejoined != 0) {
    marks_ = {};
    marks_.Raise(event.marks);
  }
  // Only a record may have told of a consensus, and only a checkpoint of the local steps.
  if (event.has_asked != 0) marks_.Raise(Marks::kConsensus, before[Marks::kConsensus]);
  if (event.has_founded != 0) marks_.Raise(Marks::kLocalSteps, before[Marks::kLocalSteps]);

  // With fragments the round that was heard is the one before that which has just been published.
  uint64_t round_step = event.heard_step;
  if (is_round && event.heard_step != 0 && settings_.fragments != 0) {
    const bool knows_rhythm = !has_joined_ && event.rejoined == 0;
    round_step =
        StepAfter(round_step, event.round, knows_rhythm ? rhythm_ : RhythmAt(event.heard_step));
  }
  uint64_t known_round_step = 0;
  if (event.rejoined != 0) {
    TakeOver(event);
    step_ = std::max(step_, round_step);
  } else if (event.has_founded != 0) {
    Found(event.step);
  } else if (is_round && event.heard_step != 0 && settings_.is_lockstep) {
    const uint64_t target = StepToCatchUp(event, round_step);
    // The others may have begun a consensus, and have not exchanged since.
    answer->wants_record = event.has_asked == 0 && target > step_;
    if (answer->wants_record) return;
    answer->skipped = target - std::min(target, step_);
    step_ += answer->skipped;
    if (has_joined_) known_round_step = round_step;
    has_joined_ = false;
  }
  if (is_round) ++rounds_since_join_;
  last_ = {.kind = event.kind,
           .in_mesh = event.in_mesh != 0,
           .has_taken_over = event.rejoined != 0 && event.round == 0,
           .heard_step = event.heard_step,
           .rounds_before = is_round ? 0 : event.rounds_before};
  last_.round_step = last_.has_taken_over ? event.step : std::max(step_, known_round_step);
  if (event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS && event.in_mesh != 0) {
    marks_.EndConsensus();
    own_consensus_ = marks_.consensus_step();
  }
  if (settings_.local_steps == 0) interval_ = {};
}

// The trainer's loop must see the step that leads to its stop or to a consensus.
uint64_t Course::StepToCatchUp(const weightmesh_event& event, uint64_t round_step) const {
  const uint64_t stop = event.has_stop != 0 ? event.stop : 0;
  uint64_t target = std::min(round_step, stop);
  if (has_joined_ && interval_.taken() == 0) {
    target = event.heard_step;  // the others may not have reached round_step yet
  } else if (has_joined_ && event.heard_step > stop) {
    target = round_step;
  }
  const int64_t consensus = marks_.consensus_step();
  if (ConsensusIsDue() && static_cast<int64_t>(event.heard_step) <= consensus) {
    target = std::min(target, static_cast<uint64_t>(consensus) - 1);
  }
  return target;
}

void Course::TakeOver(const weightmesh_event& event) {
  step_ = event.step;
  if (event.record != nullptr) {
    // In a round the others may have gone on since. Otherwise the record is newer than the weights.
    if (event.kind != WEIGHTMESH_EVENT_AFTER_ROUND) step_ = std::max(step_, event.record->step);
    warm_up_steps_ = event.record->warm_up_steps;
    curve_ = LossCurve(*event.record);
  }
  own_consensus_ = std::min(own_consensus_, marks_.consensus_step());
  has_joined_ = event.heard_step == 0;
  rounds_since_join_ = 0;
  may_have_missed_rise_ = true;
  lacks_record_ = false;
}

void Course::Found(uint64_t step) {
  if (step > step_) {  // another founder has brought this step, and its record is unknown here
    Resume(step, nullptr);
    has_joined_ = may_have_missed_rise_ = true;
    rounds_since_join_ = 0;
  }
  step_ = step;
  founded_at_ = step;
}

}  // namespace weightmesh::client
