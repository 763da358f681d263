// The part of Course that plans the interval up to the next round.
#include <algorithm>
#include <array>
#include <cmath>
#include <cstdio>

#include "client/src/course/course.h"

namespace weightmesh::client {
namespace {

// A proposal to begin reaches twice as many replicas in each step. This is enough for the largest
// run.
constexpr uint64_t kProposalLeadSteps = 24;

// With fragments the start lasts so many steps, or so many times the warm-up.
constexpr uint64_t kStartSteps = 240;
constexpr uint64_t kStartWarmUps = 4;
// Of "auto": before it has chosen, and the fewest that bring less loss.
constexpr uint64_t kUsualLocalSteps = 30;
constexpr uint64_t kAutoLocalStepsMin = 3;
// Passes are judged against a step of at least this length. A millisecond is worth no loss.
constexpr double kJudgedStepSeconds = 0.02;
// The first rounds of a replica are slow. The median of so many leaves out one.
constexpr uint64_t kNeedsMin = 3;
// A replica that has joined meets the others within so many rounds, whatever its daemon says.
constexpr uint64_t kRoundsBeforeMax = 4096;

constexpr const char* kManyStepsAdvice =
    ". In so many steps a high learning rate drives the replicas apart, and their mean can be "
    "worse than each: take no higher rate than one replica bears alone";

uint64_t DivideUp(uint64_t dividend, uint64_t divisor) {
  return (dividend + divisor - 1) / divisor;
}

std::string DescribeChoice(const CourseSettings& settings, Rhythm rhythm, uint64_t step,
                           uint64_t peers, double need) {
  constexpr std::array kWireNames = {"fp32", "bf16", "int8", "mod8", "mod4"};
  std::array<char, 32> stride = {};
  std::snprintf(stride.data(), stride.size(), "%.2g", need * static_cast<double>(peers));
  return "local_steps=\"auto\" takes " + std::to_string(rhythm.local_steps) +
         " local steps from step " + std::to_string(step) + " on, with " +
         std::to_string(settings.fragments) + " fragments, wire " +
         kWireNames[(settings.wire - WEIGHTMESH_FP32) % kWireNames.size()] + " and " +
         std::to_string(peers) + (peers == 1 ? " peer" : " peers") + ": a round needs " +
         stride.data() + " steps, for the slowest link and for publishing and mixing" +
         (rhythm.local_steps > kUsualLocalSteps ? kManyStepsAdvice : "");
}

}  // namespace

uint64_t Course::LocalSteps() const {
  if (settings_.fragments == 0) return has_begun_ ? settings_.local_steps : 1;
  if (rhythm_.has_value()) return rhythm_->local_steps;
  return settings_.is_auto() ? kUsualLocalSteps : settings_.local_steps;
}

uint64_t Course::AddToPace(double seconds, Pace* pace) const {
  const bool has_fragments = settings_.fragments != 0;
  if (!has_fragments && !has_begun_) return 0;
  return pace->Add(seconds, interval_.taken(), has_fragments ? pace->local_steps() : 1, step_);
}

// --- Without fragments: every step exchanges until local steps begin ---

std::optional<uint64_t> Course::FirstLocalStep() const {
  return settings_.start_end.has_value() ? settings_.start_end : marks_.proposed_step();
}

// A replica that is alone looks for its run at every step, which costs next to nothing.
void Course::PlanWholeModel(const weightmesh_event& event, Answer* answer) {
  const bool is_round = last_.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  if (is_round) AddToPace(event.train_seconds, &pace_);
  const std::optional<uint64_t> first = FirstLocalStep();
  if (!first.has_value() && last_.in_mesh) {
    if (curve_.empty() && ++steps_without_loss_ == 2 && step_ < LossCurve::kBlindSteps) {
      answer->notice = "the mesh does not see the loss, so local steps begin after step " +
                       std::to_string(LossCurve::kBlindSteps) +
                       ". To begin when the loss has left its steep part, call mesh.step(loss); "
                       "or set local_steps_from";
    }
    if (curve_.HasFlattened(step_) && event.is_warming_up == 0) {
      marks_.Raise(Marks::kLocalSteps, Marks::Proposal(step_ + kProposalLeadSteps));
    }
  }
  const bool had_begun = has_begun_;
  has_begun_ = last_.in_mesh && first.has_value() && std::max(step_, last_.heard_step) >= *first;
  if (has_begun_ && !had_begun && is_round && !settings_.start_end.has_value()) {
    answer->notice = "local steps begin after step " + std::to_string(step_);
  }
  const uint64_t steps = settings_.local_steps;
  uint64_t length = LocalSteps();
  if (has_begun_ && last_.has_taken_over) {
    // The others may be in the middle of their local steps, or even some rounds before.
    const uint64_t rounds = 1 + std::min(last_.rounds_before, kRoundsBeforeMax);
    length = std::max(last_.round_step + rounds * steps, step_ + 1) - step_;
  }
  interval_ = Interval(length, length * pace_.Share(marks_[Marks::kPace]) / steps);
}

// --- With fragments ---

uint64_t Course::StartEnd() const {
  const uint64_t warm_up = std::min(warm_up_steps_, Marks::kStepEnd);
  return settings_.start_end.value_or(std::max(kStartSteps, kStartWarmUps * warm_up));
}

void Course::PlanFragments(const weightmesh_event& event, Answer* answer) {
  const bool is_round = last_.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  // Half way to the end of the start, the others know better when the warm-up has ended.
  if (may_have_missed_rise_ && is_round && last_.in_mesh && 2 * step_ >= StartEnd()) {
    answer->wants_record = !settings_.start_end.has_value() && event.has_asked == 0;
    if (answer->wants_record) return;
    may_have_missed_rise_ = HasJustJoined() && !lacks_record_;
  }
  if (is_round) AddToPace(event.train_seconds, &pace_);
  const double speed = static_cast<double>(pace_.Share(marks_[Marks::kPace])) /
                       static_cast<double>(pace_.local_steps());
  replicas_ = event.replicas;
  if (is_round) MeasureRound(event, speed);
  LearnWarmUp(event, answer);
  if (!FollowsCadence(last_.round_step)) {
    rhythm_.reset();
  } else if (last_.in_mesh) {
    ChooseRhythm(answer);
  }
  // A replica that is alone looks for its run at every step, which costs next to nothing.
  const uint64_t length = last_.in_mesh ? StepOfNextRound(event.last_round) - step_ : 1;
  double share = 0;
  steps_owed_ = std::modf(static_cast<double>(length) * speed + steps_owed_, &share);
  interval_ = Interval(length, static_cast<uint64_t>(share));
}

void Course::MeasureRound(const weightmesh_event& event, double speed) {
  ++rounds_in_step_;
  if (interval_.taken() != 0) {
    step_seconds_ = event.train_seconds / static_cast<double>(interval_.taken());
  }
  if (event.has_arrived != 0 && (interval_.taken() != 0 || step_seconds_ != 0)) {
    const double run_step_seconds = std::max(step_seconds_ * speed, 1e-6);
    double stride = event.transfer_seconds / run_step_seconds;
    if (settings_.is_auto()) {
      const double passes = event.pass_seconds / std::max(run_step_seconds, kJudgedStepSeconds);
      stride = StrideNeeded(stride, passes, settings_.fragments, replicas_);
    }
    needs_[need_count_++ % needs_.size()] = stride / static_cast<double>(peers_in_flight_);
  }
  peers_in_flight_ = rhythm_.has_value() && rhythm_->has_one_peer ? 1 : Limits().peers_max;
}

// A replica that has joined compares with a rate from before the join. So its first looks may find
// a rise that the others have seen rounds ago.
void Course::LearnWarmUp(const weightmesh_event& event, Answer* answer) {
  const bool is_starting = step_ < StartEnd();
  if (event.is_warming_up != 0 && (is_starting || lacks_record_) && !HasJustJoined()) {
    warm_up_steps_ = step_;
    if (!is_starting && step_ < StartEnd()) {
      answer->notice = "the learning rate still rises in step " + std::to_string(step_) +
                       ", so the start goes on until four times the step of its last rise. For a "
                       "trained model give local_steps_from=0";
    }
  }
  if (last_.kind == WEIGHTMESH_EVENT_AFTER_ROUND) lacks_record_ = false;
}

Cadence Course::MarkedCadence(uint64_t step) const {
  const uint64_t mark = marks_[Marks::kLocalSteps];
  return mark != 0 ? Cadence(mark, settings_.fragments)
                   : Cadence::First(step, settings_.fragments, settings_.is_auto(), replicas_);
}

RhythmLimits Course::Limits() const {
  const uint64_t fragments = settings_.fragments;
  const uint64_t peers = std::min(settings_.peers, std::max<uint64_t>(replicas_, 2) - 1);
  if (settings_.is_auto()) return {kAutoLocalStepsMin, Cadence::kStrideMax * fragments, 1, peers};
  return {fragments, DivideUp(settings_.local_steps, fragments) * fragments, peers, peers};
}

std::optional<Rhythm> Course::RhythmAt(uint64_t step) const {
  if (!FollowsCadence(step)) return std::nullopt;
  Cadence cadence = MarkedCadence(step);
  cadence.Advance(step, Limits());
  const Rhythm rhythm = cadence.rhythm();
  if (rhythm.local_steps >= settings_.local_steps) return std::nullopt;
  return rhythm;
}

void Course::ChooseRhythm(Answer* answer) {
  const uint64_t step = last_.round_step;
  rhythm_ = RhythmAt(step);
  if (IsNew()) return;  // a choice from old marks must not reach the others
  Cadence cadence = MarkedCadence(step);
  if (step >= cadence.until()) {
    const double need = cadence.need();
    cadence.Advance(step, Limits());
    if (settings_.is_auto() && need != 0 && cadence.rhythm() != told_rhythm_) {
      told_rhythm_ = cadence.rhythm();
      const uint64_t peers = told_rhythm_.has_one_peer ? 1 : Limits().peers_max;
      answer->notice = DescribeChoice(settings_, told_rhythm_, step, peers, need);
    }
  } else if (need_count_ >= kNeedsMin) {
    auto needs = needs_;
    const size_t count = std::min<size_t>(need_count_, needs.size());
    std::ranges::sort(needs, std::greater());  // the unused places hold 0, and come last
    cadence.Tell((needs[(count - 1) / 2] + needs[count / 2]) / 2, step, replicas_);
  }
  marks_.Raise(Marks::kLocalSteps, cadence.mark());
}

// Where a step has several rounds, their numbers say which is its last. So all replicas agree on
// that, whenever they have come.
uint64_t Course::StepAfter(uint64_t step, uint64_t round,
                           const std::optional<Rhythm>& rhythm) const {
  const uint64_t fragments = settings_.fragments;
  if (!rhythm.has_value()) {
    const uint64_t steps = settings_.is_auto() ? kUsualLocalSteps : settings_.local_steps;
    return DivideUp((step * fragments / steps + 1) * steps, fragments);
  }
  const uint64_t turn = round % fragments;
  const uint64_t steps = rhythm->local_steps;
  return step + (turn + 1) * steps / fragments - turn * steps / fragments;
}

uint64_t Course::StepOfNextRound(uint64_t last_round) const {
  const bool is_round = last_.kind == WEIGHTMESH_EVENT_AFTER_ROUND;
  const bool has_several = LocalSteps() < settings_.fragments;
  if (!IsNew()) {
    const bool may_repeat =
        is_round && rounds_in_step_ < DivideUp(settings_.fragments, LocalSteps());
    const uint64_t next = is_round || !has_several
                              ? StepAfter(last_.round_step, last_round, rhythm_)
                              : last_.round_step;
    return std::max(next, step_ + (may_repeat ? 0 : 1));
  }
  // A replica that has joined meets the others in a round for which they may be half way. Where it
  // cannot know the step of that round, it exchanges at once, and hears the step.
  const bool knows_none = marks_[Marks::kLocalSteps] == 0 || has_several;
  const uint64_t known_until = knows_none ? 0 : MarkedCadence(step_).until();
  uint64_t step = last_.round_step;
  for (uint64_t k = 0; k <= std::min(last_.rounds_before, kRoundsBeforeMax); ++k) {
    if (FollowsCadence(step) && step >= known_until) break;
    step = StepAfter(step, 0, RhythmAt(step));
  }
  const bool may_be_now = last_.kind != WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  return std::max(step, step_ + (may_be_now ? 0 : 1));
}

}  // namespace weightmesh::client
