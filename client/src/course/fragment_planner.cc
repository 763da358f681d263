// Plans the sync rounds of a run with fragments (fragment_planner.h).
//
// Each replica measures its *need*: how many steps one round's transfer takes. The largest need
// sets the stride between rounds, on which all agree through an IntervalChoice. This file also
// finds the end of the warm-up phase, from the last step at which the learning rate rose.
#include "client/src/course/fragment_planner.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <span>
#include <utility>

namespace weightmesh::client {
namespace {

// The warm-up phase lasts this many steps, or this many times as long as the learning rate rises.
constexpr uint64_t kWarmUpPhaseSteps = 240;
constexpr uint64_t kWarmUpPhaseFactor = 4;
// A shorter step counts as this long, because its time is mostly noise.
constexpr double kJudgedStepSeconds = 0.02;
// The rounds of a global model carry no weights, and only keep the replicas at the same step. Their
// stride is at least twice a round's duration, so that nobody waits for one, and at least a quarter
// of the sync interval, so that they take little of the link.
constexpr double kEmptyRoundRoom = 2;
constexpr double kEmptyRoundsOfExchange = 4;
// A need is reported only after this many measurements, whose median ignores one slow first round.
constexpr uint64_t kNeedsMin = 3;
// A joiner's step may jump until its third round, and its learning rate with it. That is no
// warm-up.
constexpr uint64_t kRoundsOfJoin = 4;

uint64_t DivideUp(uint64_t dividend, uint64_t divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace

uint64_t FragmentPlanner::LocalSteps() const {
  if (stride_.has_value()) return *stride_ * settings_.fragments;
  return settings_.is_auto() ? settings_.fragments : settings_.local_steps;
}

void FragmentPlanner::Load(uint64_t last_rise, bool lacks_record) {
  last_rise_ = last_rise;
  lacks_record_ = lacks_record;
}

uint64_t FragmentPlanner::WarmUpEnd() const {
  if (settings_.is_auto()) return settings_.warm_up_end.value_or(0);
  const uint64_t warm_up = std::min(last_rise_, MaxRegisters::kStepEnd);
  return settings_.warm_up_end.value_or(std::max(kWarmUpPhaseSteps, kWarmUpPhaseFactor * warm_up));
}

// Half way through the warm-up phase, the others know when the rate has stopped rising.
bool FragmentPlanner::NeedsLastRise(const StepTracker& tracker) const {
  return !settings_.is_auto() && may_have_missed_rise_ && tracker.last().is_round() &&
         tracker.last().in_mesh && 2 * tracker.step() >= WarmUpEnd();
}

StrideCounter FragmentPlanner::Plan(const weightmesh_event& event, double speed,
                                    uint64_t steps_taken, StepTracker& tracker,
                                    Decision* decision) {
  if (NeedsLastRise(tracker)) {
    may_have_missed_rise_ = tracker.rounds_since_join() < kRoundsOfJoin && !lacks_record_;
  }
  replicas_ = event.replicas;
  if (tracker.last().is_round()) MeasureRound(event, speed, steps_taken);
  LearnWarmUp(event, tracker, decision);
  if (!IsChosenAt(tracker.last().round_step)) {
    stride_.reset();
  } else if (tracker.last().in_mesh) {
    ChooseStride(tracker);
  }
  // A replica that is alone looks for its run at every step, which costs next to nothing.
  const uint64_t length = tracker.last().in_mesh ? StepOfNextRound(tracker) - tracker.step() : 1;
  double share = 0;
  steps_owed_ = std::modf(static_cast<double>(length) * speed + steps_owed_, &share);
  return {length, static_cast<uint64_t>(share)};
}

void FragmentPlanner::MeasureRound(const weightmesh_event& event, double speed,
                                   uint64_t steps_taken) {
  if (event.has_arrived != 0 && steps_taken != 0) {
    const double step_seconds = event.train_seconds / static_cast<double>(steps_taken);
    const double run_step_seconds = std::max(step_seconds * speed, 1e-6);
    double stride = event.transfer_seconds / run_step_seconds;
    if (settings_.is_auto()) {
      stride = std::max({kEmptyRoundRoom * event.transfer_seconds /
                             std::max(run_step_seconds, kJudgedStepSeconds),
                         static_cast<double>(event.local_steps) / kEmptyRoundsOfExchange});
    }
    needs_[need_count_++ % needs_.size()] = stride / static_cast<double>(peers_in_flight_);
  }
  peers_in_flight_ = Peers();
}

// A replica that has joined compares with a rate from before the join. So at first it may find
// a rise that the others have seen rounds ago.
void FragmentPlanner::LearnWarmUp(const weightmesh_event& event, const StepTracker& tracker,
                                  Decision* decision) {
  const bool has_just_joined = may_have_missed_rise_ && tracker.rounds_since_join() < kRoundsOfJoin;
  const bool is_in_phase = tracker.step() < WarmUpEnd();
  if (event.is_warming_up != 0 && (is_in_phase || lacks_record_) && !has_just_joined) {
    last_rise_ = tracker.step();
    if (!is_in_phase && tracker.step() < WarmUpEnd()) {
      decision->notice = "the learning rate still rises in step " + std::to_string(tracker.step()) +
                         ", so the start goes on until four times the step of its last rise. For a "
                         "trained model give local_steps_from=0";
    }
  }
  if (tracker.last().is_round()) lacks_record_ = false;
}

IntervalChoice FragmentPlanner::SharedChoice(uint64_t step, const StepTracker& tracker) const {
  const uint64_t word = tracker.registers()[MaxRegisters::kLocalSteps];
  return word != 0 ? IntervalChoice(word)
                   : IntervalChoice::First(step, settings_.is_auto(), replicas_);
}

void FragmentPlanner::Advance(uint64_t step, IntervalChoice* choice) const {
  choice->Advance(step, (settings_.local_steps - 1) / settings_.fragments + 1, Peers());
}

uint64_t FragmentPlanner::Peers() const {
  return settings_.is_auto() ? 1 : std::min(settings_.peers, std::max<uint64_t>(replicas_, 2) - 1);
}

std::optional<uint64_t> FragmentPlanner::StrideAt(uint64_t step, const StepTracker& tracker) const {
  if (!IsChosenAt(step)) return std::nullopt;
  IntervalChoice choice = SharedChoice(step, tracker);
  Advance(step, &choice);
  if (choice.stride() * settings_.fragments >= settings_.local_steps) return std::nullopt;
  return choice.stride();
}

void FragmentPlanner::ChooseStride(StepTracker& tracker) {
  const uint64_t step = tracker.last().round_step;
  stride_ = StrideAt(step, tracker);
  if (tracker.IsNew()) return;  // a choice from old registers must not reach the others
  IntervalChoice choice = SharedChoice(step, tracker);
  if (step >= choice.until()) {
    Advance(step, &choice);
  } else if (need_count_ >= kNeedsMin) {
    auto needs = needs_;
    const size_t count = std::min<size_t>(need_count_, needs.size());
    std::ranges::sort(needs, std::greater());  // the unused places hold 0, and come last
    const double median = (needs[(count - 1) / 2] + needs[count / 2]) / 2;
    choice.ReportNeed(std::max(median, step_need_), step, replicas_);
  }
  tracker.registers().Raise(MaxRegisters::kLocalSteps, choice.word());
}

uint64_t FragmentPlanner::StepAfter(uint64_t step, std::optional<uint64_t> stride) const {
  if (stride.has_value() || settings_.is_auto()) return step + stride.value_or(1);
  const uint64_t steps = settings_.local_steps;
  return DivideUp((step * settings_.fragments / steps + 1) * steps, settings_.fragments);
}

uint64_t FragmentPlanner::StepOfPublishedRound(const weightmesh_event& event,
                                               const StepTracker& tracker) const {
  const bool knows_interval = !tracker.has_joined() && event.rejoined == 0;
  return StepAfter(event.heard_step,
                   knows_interval ? stride_ : StrideAt(event.heard_step, tracker));
}

uint64_t FragmentPlanner::StepOfNextRound(const StepTracker& tracker) const {
  if (!tracker.IsNew())
    return std::max(StepAfter(tracker.last().round_step, stride_), tracker.step() + 1);
  // The others may be half way to a joiner's first round. If the joiner cannot know the step of
  // that round, it exchanges at once, and receives the step.
  const bool knows_none = tracker.registers()[MaxRegisters::kLocalSteps] == 0;
  const uint64_t known_until = knows_none ? 0 : SharedChoice(tracker.step(), tracker).until();
  uint64_t step = tracker.last().round_step;
  for (uint64_t k = 0; k <= tracker.last().rounds_before; ++k) {
    if (IsChosenAt(step) && step >= known_until) break;
    step = StepAfter(step, StrideAt(step, tracker));
  }
  const bool may_be_now = tracker.last().kind != WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  return std::max(step, tracker.step() + (may_be_now ? 0 : 1));
}

}  // namespace weightmesh::client
