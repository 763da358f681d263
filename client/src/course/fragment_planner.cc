// The end of the warm-up phase, the sync interval, and the step of each round.
#include "client/src/course/fragment_planner.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdio>
#include <span>
#include <utility>

namespace weightmesh::client {
namespace {

// The warm-up phase lasts this many steps, or this many times as long as the learning rate rises.
constexpr uint64_t kWarmUpPhaseSteps = 240;
constexpr uint64_t kWarmUpPhaseFactor = 4;
// Local steps of "auto": before its first choice, and the minimum. Fewer do not lower the loss.
constexpr uint64_t kUsualLocalSteps = 30;
constexpr uint64_t kAutoLocalStepsMin = 2;
// A shorter step counts as this long, so that no loss is traded for a millisecond of passes.
constexpr double kJudgedStepSeconds = 0.02;
// The momentum of frequent exchanges lasts this many steps, or fits this many times into the run.
constexpr uint64_t kMomentumSteps = 60;
constexpr uint64_t kMomentumsInRun = 16;
// A warm-up phase of a larger share of the run is worth a word.
constexpr double kWarmUpShareMax = 0.5;
// The rounds of a global model only keep the replicas at one step. They are so rare that they take
// little of the link, that nobody waits for one, and that a slow replica can skip steps between
// them.
constexpr double kEmptyRoundRoom = 2;
constexpr double kEmptyRoundsOfExchange = 4;
// The first rounds of a replica are slow. The median of this many ignores one of them.
constexpr uint64_t kNeedsMin = 3;
// A joiner's step may jump in its second round, and its learning rate with it.
constexpr uint64_t kRoundsOfJoin = 3;

constexpr const char* kManyStepsAdvice =
    ". In so many steps a high learning rate drives the replicas apart, and their mean can be "
    "worse than each: take no higher rate than one replica bears alone";

uint64_t DivideUp(uint64_t dividend, uint64_t divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace

uint64_t FragmentPlanner::LocalSteps() const {
  if (interval_.has_value()) return interval_->local_steps;
  return settings_.is_auto() ? kUsualLocalSteps : settings_.local_steps;
}

void FragmentPlanner::Load(uint64_t last_rise, bool lacks_record) {
  last_rise_ = last_rise;
  lacks_record_ = lacks_record;
}

uint64_t FragmentPlanner::WarmUpEnd() const {
  if (settings_.has_global_model) return 0;
  const uint64_t warm_up = std::min(last_rise_, MaxRegisters::kStepEnd);
  return settings_.warm_up_end.value_or(std::max(kWarmUpPhaseSteps, kWarmUpPhaseFactor * warm_up));
}

bool FragmentPlanner::DescribeFrequent(weightmesh_streaming* streaming) const {
  if (!settings_.is_auto() || LocalSteps() > WEIGHTMESH_FREQUENT_STEPS_MAX ||
      settings_.outer_rate.has_value() || settings_.outer_momentum.has_value()) {
    return false;
  }
  streaming->replicas = replicas_;
  streaming->momentum_steps =
      run_steps_ == 0 ? kMomentumSteps
                      : std::clamp<uint64_t>(run_steps_ / kMomentumsInRun, 1, kMomentumSteps);
  streaming->orthogonalizes = spare_seconds_ >= 0 ? 1 : 0;
  return true;
}

// Half way through the warm-up phase, the others know when the rate has stopped rising.
bool FragmentPlanner::NeedsLastRise(const StepTracker& tracker) const {
  return !settings_.has_global_model && may_have_missed_rise_ && tracker.last().is_round() &&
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
    interval_.reset();
  } else if (tracker.last().in_mesh) {
    ChooseInterval(tracker, decision);
  }
  // A replica that is alone looks for its run at every step, which costs next to nothing.
  const uint64_t length =
      tracker.last().in_mesh ? StepOfNextRound(event.last_round, tracker) - tracker.step() : 1;
  double share = 0;
  steps_owed_ = std::modf(static_cast<double>(length) * speed + steps_owed_, &share);
  return {length, static_cast<uint64_t>(share)};
}

void FragmentPlanner::MeasureRound(const weightmesh_event& event, double speed,
                                   uint64_t steps_taken) {
  ++rounds_in_step_;
  if (steps_taken != 0) {
    step_seconds_ = event.train_seconds / static_cast<double>(steps_taken);
    // The orthogonalization may cost as much as the rounds. Only one step's time is saved up.
    spare_seconds_ = std::min(spare_seconds_, 0.0) +
                     CostAllowed(replicas_) * std::max(event.train_seconds, kJudgedStepSeconds);
  }
  spare_seconds_ -= event.orthogonalize_seconds;
  // Only one round of a step counts. Otherwise a single slow step would decide the median.
  if (event.has_arrived != 0 && steps_taken != 0) {
    const double run_step_seconds = std::max(step_seconds_ * speed, 1e-6);
    double stride = event.transfer_seconds / run_step_seconds;
    if (settings_.has_global_model) {
      stride = std::max({kEmptyRoundRoom * event.transfer_seconds /
                             std::max(run_step_seconds, kJudgedStepSeconds),
                         static_cast<double>(event.local_steps) / kEmptyRoundsOfExchange,
                         speed < 1 && step_seconds_ >= kJudgedStepSeconds ? 1 / speed : 0});
    } else if (settings_.is_auto()) {
      const double passes =
          LeastPassSeconds(event.pass_seconds) / std::max(run_step_seconds, kJudgedStepSeconds);
      const double needed = StrideNeeded(stride, passes, settings_.fragments, replicas_);
      const double allowed = StrideAllowed(stride, settings_.fragments, run_steps_);
      is_run_short_ = run_steps_ != 0 && allowed < needed;
      stride = is_run_short_ ? allowed : needed;
    }
    needs_[need_count_++ % needs_.size()] = stride / static_cast<double>(peers_in_flight_);
  }
  peers_in_flight_ = has_one_peer() ? 1 : PeersMax();
}

// The passes of all rounds do the same work, so the fastest shows their cost. The others have also
// waited for a processor, which more local steps would not save.
double FragmentPlanner::LeastPassSeconds(double newest) {
  pass_seconds_[need_count_ % pass_seconds_.size()] = newest;
  const size_t count = std::min<size_t>(need_count_ + 1, pass_seconds_.size());
  return std::ranges::min(std::span(pass_seconds_).first(count));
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
  return word != 0
             ? IntervalChoice(word, settings_.fragments)
             : IntervalChoice::First(step, settings_.fragments, settings_.is_auto(), replicas_);
}

uint64_t FragmentPlanner::PeersMax() const {
  return std::min(settings_.peers, std::max<uint64_t>(replicas_, 2) - 1);
}

IntervalLimits FragmentPlanner::Limits() const {
  const uint64_t fragments = settings_.fragments;
  if (settings_.has_global_model)
    return {fragments, IntervalChoice::kStrideMax * fragments, settings_.peers, settings_.peers};
  if (settings_.is_auto())
    return {kAutoLocalStepsMin, IntervalChoice::kStrideMax * fragments, 1, settings_.peers};
  const uint64_t peers = PeersMax();
  return {fragments, DivideUp(settings_.local_steps, fragments) * fragments, peers, peers};
}

std::optional<SyncInterval> FragmentPlanner::IntervalAt(uint64_t step,
                                                        const StepTracker& tracker) const {
  if (!IsChosenAt(step)) return std::nullopt;
  IntervalChoice choice = SharedChoice(step, tracker);
  choice.Advance(step, Limits());
  const SyncInterval interval = choice.interval();
  if (interval.local_steps >= settings_.local_steps) return std::nullopt;
  return interval;
}

void FragmentPlanner::ChooseInterval(StepTracker& tracker, Decision* decision) {
  const uint64_t step = tracker.last().round_step;
  interval_ = IntervalAt(step, tracker);
  if (tracker.IsNew()) return;  // a choice from old registers must not reach the others
  IntervalChoice choice = SharedChoice(step, tracker);
  if (step >= choice.until()) {
    const double need = choice.need();
    choice.Advance(step, Limits());
    if (settings_.is_auto() && !settings_.has_global_model && need != 0 &&
        choice.interval() != logged_interval_) {
      logged_interval_ = choice.interval();
      TellChoice(step, need, decision);
    }
  } else if (need_count_ >= kNeedsMin) {
    auto needs = needs_;
    const size_t count = std::min<size_t>(need_count_, needs.size());
    std::ranges::sort(needs, std::greater());  // the unused places hold 0, and come last
    // A run with given local steps may have trainers of 0.3, which read no peers in a report.
    choice.ReportNeed((needs[(count - 1) / 2] + needs[count / 2]) / 2, step, replicas_,
                      settings_.is_auto() ? PeersMax() : kPeersMax);
  }
  tracker.registers().Raise(MaxRegisters::kLocalSteps, choice.word());
}

void FragmentPlanner::TellChoice(uint64_t step, double need, Decision* decision) {
  constexpr std::array kWireNames = {"fp32", "bf16", "int8", "mod8", "mod4"};
  const uint64_t steps = logged_interval_.local_steps;
  const uint64_t peers = logged_interval_.has_one_peer ? 1 : PeersMax();
  std::array<char, 32> stride = {};
  std::snprintf(stride.data(), stride.size(), "%.2g", need * static_cast<double>(peers));
  const std::string reason =
      is_run_short_ ? "a run of " + std::to_string(run_steps_) +
                          " steps needs so many exchanges, even if the trainer waits for them"
                    : std::string("a round needs ") + stride.data() +
                          " steps, for the slowest link and for publishing and mixing";
  std::string advice = steps > kUsualLocalSteps ? kManyStepsAdvice : "";
  const double phase_left = static_cast<double>(WarmUpEnd()) - static_cast<double>(step);
  // A model with shorter steps is too small to be a pretrained one.
  if (steps > WEIGHTMESH_FREQUENT_STEPS_MAX && !settings_.warm_up_end.has_value() &&
      run_steps_ != 0 && phase_left > kWarmUpShareMax * static_cast<double>(run_steps_) &&
      step_seconds_ >= kJudgedStepSeconds && !std::exchange(has_told_of_phase_, true)) {
    advice += ". There is no outer step before step " + std::to_string(WarmUpEnd()) +
              ": for a trained model give local_steps_from=0";
  }
  decision->is_news = advice.empty();
  decision->notice =
      "local_steps=\"auto\" takes " + std::to_string(steps) + " local steps from step " +
      std::to_string(step) + " on, with " + std::to_string(settings_.fragments) +
      " fragments, wire " + kWireNames[(settings_.wire - WEIGHTMESH_FP32) % kWireNames.size()] +
      " and " + std::to_string(peers) + (peers == 1 ? " peer: " : " peers: ") + reason + advice;
}

// Where a step has several rounds, their numbers say which is its last. So all replicas agree on
// that, whenever they have joined.
uint64_t FragmentPlanner::StepAfter(uint64_t step, uint64_t round,
                                    const std::optional<SyncInterval>& interval) const {
  const uint64_t fragments = settings_.fragments;
  if (!interval.has_value()) {
    const uint64_t steps = settings_.is_auto() ? kUsualLocalSteps : settings_.local_steps;
    return DivideUp((step * fragments / steps + 1) * steps, fragments);
  }
  const uint64_t turn = round % fragments;
  const uint64_t steps = interval->local_steps;
  return step + (turn + 1) * steps / fragments - turn * steps / fragments;
}

uint64_t FragmentPlanner::StepOfPublishedRound(const weightmesh_event& event,
                                               const StepTracker& tracker) const {
  const bool knows_interval = !tracker.has_joined() && event.rejoined == 0;
  return StepAfter(event.heard_step, event.round,
                   knows_interval ? interval_ : IntervalAt(event.heard_step, tracker));
}

uint64_t FragmentPlanner::StepOfNextRound(uint64_t last_round, const StepTracker& tracker) const {
  const bool is_round = tracker.last().is_round();
  const bool has_several = LocalSteps() < settings_.fragments;
  if (!tracker.IsNew()) {
    const bool may_repeat =
        is_round && rounds_in_step_ < DivideUp(settings_.fragments, LocalSteps());
    const uint64_t next = is_round || !has_several
                              ? StepAfter(tracker.last().round_step, last_round, interval_)
                              : tracker.last().round_step;
    return std::max(next, tracker.step() + (may_repeat ? 0 : 1));
  }
  // The others may be half way to a joiner's first round. If the joiner cannot know the step of
  // that round, it exchanges at once, and receives the step.
  const bool knows_none = tracker.registers()[MaxRegisters::kLocalSteps] == 0 || has_several;
  const uint64_t known_until = knows_none ? 0 : SharedChoice(tracker.step(), tracker).until();
  uint64_t step = tracker.last().round_step;
  for (uint64_t k = 0; k <= tracker.last().rounds_before; ++k) {
    if (IsChosenAt(step) && step >= known_until) break;
    step = StepAfter(step, 0, IntervalAt(step, tracker));
  }
  const bool may_be_now = tracker.last().kind != WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  return std::max(step, tracker.step() + (may_be_now ? 0 : 1));
}

}  // namespace weightmesh::client
