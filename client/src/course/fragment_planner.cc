// Decides at which step the next sync *round* happens, in a run that sends one *fragment* of the
// model per round while the training continues. The *stride* is the number of steps between two
// rounds. All replicas must arrive at the same stride, and there is no leader.
//
// Normally the user's local_steps set the stride. In two cases the replicas choose it instead:
// - In the warm-up phase, where local steps would hurt. It lasts until well after the learning
//   rate's last rise, which this file watches.
// - With local_steps="auto". Weights then travel by another path, and the rounds are empty.
//
// For that, each replica measures its *need*: how many steps one round's transfer takes. It enters
// that in an IntervalChoice, which is packed into one of the *registers*. Those are words that
// travel with each round and are merged by their maximum, so the largest need sets everyone's
// stride.
//
// The StepTracker holds the replica's step and the registers, and `tracker.last()` describes its
// last sync. There, `in_mesh` says that it was connected, and `round_step` is the step of the run's
// last round. A *record* is a planner's saved state, from a checkpoint or from another replica.
//
// Plan is the entry point, and runs after each round, join or exact average. State:
// - `stride_` is the chosen stride, and empty if local_steps set it. IsChosenAt(step) says whether
//   one of the two cases above applies at that step.
// - `last_rise_` is the last step at which the learning rate rose. `may_have_missed_rise_` is set
//   by a join, and cleared after another replica was asked. `lacks_last_rise_` is set by a
//   checkpoint without that step, and cleared by the first round or a join.
// - `needs_` is a ring of the last needs, for one peer each. `step_need_` is the stride that this
//   replica needs to finish one training step, if it is slow.
// - IntervalChoice::until() is the step of the next choice, and tracker.IsNew() is true until a
//   joiner's second round has ended.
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
// Empty rounds only keep the replicas at the same step. Their stride is at least twice a round's
// duration, so that nobody waits for one. It is also at least a quarter of the interval at which
// weights sync, so that they take little of the link.
constexpr double kEmptyRoundRoom = 2;
constexpr double kEmptyRoundsPerSync = 4;
// A need is reported only after this many measurements, whose median ignores one slow first round.
constexpr uint64_t kNeedsMin = 3;
// A joiner's step may jump until its third round, and its learning rate with it. Such a rise must
// not count as a warm-up.
constexpr uint64_t kRoundsAfterJoin = 4;

uint64_t DivideUp(uint64_t dividend, uint64_t divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace

// The present number of steps between two syncs of the same weight.
uint64_t FragmentPlanner::LocalSteps() const {
  if (stride_.has_value()) return *stride_ * settings_.fragments;
  return settings_.is_auto() ? settings_.fragments : settings_.local_steps;
}

// Restores the last rise of the learning rate from a record.
void FragmentPlanner::Load(uint64_t last_rise, bool lacks_last_rise) {
  last_rise_ = last_rise;
  lacks_last_rise_ = lacks_last_rise;
}

// The step at which the warm-up phase ends. The user's local_steps_from overrides it.
uint64_t FragmentPlanner::WarmUpEnd() const {
  if (settings_.is_auto()) return settings_.warm_up_end.value_or(0);
  const uint64_t warm_up = std::min(last_rise_, MaxRegisters::kStepEnd);
  return settings_.warm_up_end.value_or(std::max(kWarmUpPhaseSteps, kWarmUpPhaseFactor * warm_up));
}

// Whether a joiner should now ask another replica when the learning rate last rose. It asks halfway
// through the warm-up phase, because by then the others know that.
bool FragmentPlanner::NeedsLastRise(const StepTracker& tracker) const {
  return !settings_.is_auto() && may_have_missed_rise_ && tracker.last().is_round() &&
         tracker.last().in_mesh && 2 * tracker.step() >= WarmUpEnd();
}

// Plans the next stride. `speed` is the share of the run's steps that this replica has time for.
StrideCounter FragmentPlanner::Plan(const weightmesh_event& event, double speed,
                                    uint64_t steps_taken, StepTracker& tracker,
                                    Decision* decision) {
  // The caller has already fetched the record, if it wants one. A joiner that is still in its first
  // rounds asks again later.
  if (NeedsLastRise(tracker)) {
    may_have_missed_rise_ = tracker.rounds_since_join() < kRoundsAfterJoin && !lacks_last_rise_;
  }
  replicas_ = event.replicas;
  if (tracker.last().is_round()) MeasureRound(event, speed, steps_taken);
  LearnWarmUp(event, tracker, decision);
  if (!IsChosenAt(tracker.last().round_step)) {
    stride_.reset();
  } else if (tracker.last().in_mesh) {
    ChooseStride(tracker);
  }
  // A disconnected replica tries a round after every step, in order to find its run again.
  const uint64_t length = tracker.last().in_mesh ? StepOfNextRound(tracker) - tracker.step() : 1;
  // The replica takes a whole number of these steps, and carries the fraction over.
  double own_steps = 0;
  steps_owed_ = std::modf(static_cast<double>(length) * speed + steps_owed_, &own_steps);
  return {length, static_cast<uint64_t>(own_steps)};
}

// Records the need of the round that has just ended, for one peer.
void FragmentPlanner::MeasureRound(const weightmesh_event& event, double speed,
                                   uint64_t steps_taken) {
  // A round in which nothing has arrived, or without training before it, measures nothing.
  if (event.has_arrived != 0 && steps_taken != 0) {
    const double step_seconds = event.train_seconds / static_cast<double>(steps_taken);
    const double run_step_seconds = std::max(step_seconds * speed, 1e-6);
    double need = event.transfer_seconds / run_step_seconds;
    if (settings_.is_auto()) {
      const double for_duration =
          kEmptyRoundRoom * event.transfer_seconds / std::max(run_step_seconds, kJudgedStepSeconds);
      const double for_traffic = static_cast<double>(event.local_steps) / kEmptyRoundsPerSync;
      need = std::max(for_duration, for_traffic);
    }
    needs_[need_count_ % needs_.size()] = need / static_cast<double>(peers_in_flight_);
    ++need_count_;
  }
  // The next round's time will be that of this many peers' fragments.
  peers_in_flight_ = Peers();
}

// Notes a rise of the learning rate, which extends the warm-up phase. A joiner's first rounds are
// ignored, because it compares with a rate from before the join, and may find a rise that is long
// past.
void FragmentPlanner::LearnWarmUp(const weightmesh_event& event, const StepTracker& tracker,
                                  Decision* decision) {
  const bool has_just_joined =
      may_have_missed_rise_ && tracker.rounds_since_join() < kRoundsAfterJoin;
  const bool is_in_phase = tracker.step() < WarmUpEnd();
  // `is_warming_up` says that the rate's last change was a rise. After the phase, a rise is
  // ignored, unless the checkpoint has left it open when the phase ends.
  if (event.is_warming_up != 0 && (is_in_phase || lacks_last_rise_) && !has_just_joined) {
    last_rise_ = tracker.step();
    if (!is_in_phase && tracker.step() < WarmUpEnd()) {
      decision->notice = "the learning rate still rises in step " + std::to_string(tracker.step()) +
                         ", so the start goes on until four times the step of its last rise. For a "
                         "trained model give local_steps_from=0";
    }
  }
  if (tracker.last().is_round()) lacks_last_rise_ = false;
}

// The replicas' current choice of the stride, or the initial one if nobody has published any.
IntervalChoice FragmentPlanner::SharedChoice(uint64_t step, const StepTracker& tracker) const {
  const uint64_t word = tracker.registers()[MaxRegisters::kLocalSteps];
  return word != 0 ? IntervalChoice(word)
                   : IntervalChoice::First(step, settings_.is_auto(), replicas_);
}

// Makes the choices that are due up to `step`. No stride is longer than local_steps would make it.
void FragmentPlanner::Advance(uint64_t step, IntervalChoice* choice) const {
  const uint64_t stride_max = (settings_.local_steps - 1) / settings_.fragments + 1;
  choice->Advance(step, stride_max, Peers());
}

// How many peers' fragments one round transfers.
uint64_t FragmentPlanner::Peers() const {
  return settings_.is_auto() ? 1 : std::min(settings_.peers, std::max<uint64_t>(replicas_, 2) - 1);
}

// The chosen stride after a round at `step`, or nothing if local_steps set the stride.
std::optional<uint64_t> FragmentPlanner::StrideAt(uint64_t step, const StepTracker& tracker) const {
  if (!IsChosenAt(step)) return std::nullopt;
  IntervalChoice choice = SharedChoice(step, tracker);
  Advance(step, &choice);
  if (choice.stride() * settings_.fragments >= settings_.local_steps) return std::nullopt;
  return choice.stride();
}

// Adopts the shared stride, and contributes to the next choice. It either makes that choice, if it
// is due, or reports the median of this replica's recent needs.
void FragmentPlanner::ChooseStride(StepTracker& tracker) {
  const uint64_t step = tracker.last().round_step;
  stride_ = StrideAt(step, tracker);
  if (tracker.IsNew()) return;  // a joiner's registers may be old, and must not mislead the others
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

// The step of the round that follows one at `step`. Without a chosen stride, round k is at the step
// ceil(k · local_steps / fragments), which spreads the fragments evenly.
uint64_t FragmentPlanner::StepAfter(uint64_t step, std::optional<uint64_t> stride) const {
  if (stride.has_value() || settings_.is_auto()) return step + stride.value_or(1);
  const uint64_t steps = settings_.local_steps;
  const uint64_t next_round = step * settings_.fragments / steps + 1;
  return DivideUp(next_round * steps, settings_.fragments);
}

// The step at which the others have published their newest round. The weights that have just
// arrived are one round older, and `event.heard_step` is their step.
uint64_t FragmentPlanner::StepOfPublishedRound(const weightmesh_event& event,
                                               const StepTracker& tracker) const {
  // `stride_` is stale on a replica that has just joined, so that one derives it from the
  // registers.
  const bool knows_interval = !tracker.is_joining() && event.rejoined == 0;
  return StepAfter(event.heard_step,
                   knows_interval ? stride_ : StrideAt(event.heard_step, tracker));
}

// The step of the run at which this replica must publish next.
uint64_t FragmentPlanner::StepOfNextRound(const StepTracker& tracker) const {
  if (!tracker.IsNew())
    return std::max(StepAfter(tracker.last().round_step, stride_), tracker.step() + 1);
  // A joiner's first round may be several of the others' rounds away, so it counts their strides
  // for as long as it knows them. Beyond that it syncs at once, and learns the step from the round.
  const bool knows_none = tracker.registers()[MaxRegisters::kLocalSteps] == 0;
  const uint64_t known_until = knows_none ? 0 : SharedChoice(tracker.step(), tracker).until();
  uint64_t step = tracker.last().round_step;
  // `rounds_before` is how many rounds the others have before the joiner's first.
  for (uint64_t k = 0; k <= tracker.last().rounds_before; ++k) {
    if (IsChosenAt(step) && step >= known_until) break;
    step = StepAfter(step, StrideAt(step, tracker));
  }
  const bool may_be_now = tracker.last().kind != WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  return std::max(step, tracker.step() + (may_be_now ? 0 : 1));
}

}  // namespace weightmesh::client
