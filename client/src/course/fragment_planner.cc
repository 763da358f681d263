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
// Plan is the entry point. It runs after each *sync*: a round, a join, or a *consensus* (an exact
// average of all replicas). `event` has the sync's measured times. The StepTracker holds the
// replica's step and the registers, and `tracker.last()` describes the sync. There, `in_mesh` says
// that the replica was connected, and `round_step` is the step of the run's last round.
//
// A *joiner* has copied the others' weights in the middle of the run. The event of that copy has
// `rejoined` set. A joiner lacks three things, and each has its own test:
// - The others' step. tracker.is_joining() holds until a round has brought a peer's step.
// - Current registers. tracker.IsNew() is is_joining(), but ends with the second round at the
//   latest. Until then the joiner takes no part in choosing the stride.
// - The step of the learning rate's last rise (`last_rise_`). `may_have_missed_rise_` holds until
//   the joiner has asked for another replica's *record*, which is that one's saved planner state.
#include "client/src/course/fragment_planner.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <span>
#include <utility>

#include "client/src/base/divide_up.h"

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
// A joiner's step may jump in this many rounds, and its learning rate with it. Such a rise must not
// count as a warm-up.
constexpr uint64_t kJoinerRounds = 3;

bool IsInFirstRounds(const StepTracker& tracker) {
  return tracker.rounds_since_join() <= kJoinerRounds;
}

}  // namespace

// The present number of steps in which each fragment has one round. Except with "auto", that is the
// interval between two syncs of a weight.
uint64_t FragmentPlanner::LocalSteps() const {
  if (stride_.has_value()) return *stride_ * settings_.fragments;
  return settings_.is_auto() ? settings_.fragments : settings_.local_steps;
}

// Restores the last rise of the learning rate. `lacks_last_rise` says that the replica resumes
// without knowing it, so that the warm-up phase may seem to be over while the rate still rises.
void FragmentPlanner::Load(uint64_t last_rise, bool lacks_last_rise) {
  last_rise_ = last_rise;
  lacks_last_rise_ = lacks_last_rise;
}

// The step at which the warm-up phase ends. The user's local_steps_from overrides it.
uint64_t FragmentPlanner::WarmUpEnd() const {
  if (settings_.is_auto()) return settings_.warm_up_end.value_or(0);
  // A damaged record may hold any number. The limit keeps the product below from overflowing.
  const uint64_t warm_up = std::min(last_rise_, MaxRegisters::kStepEnd);
  return settings_.warm_up_end.value_or(std::max(kWarmUpPhaseSteps, kWarmUpPhaseFactor * warm_up));
}

// Whether a joiner should now ask another replica when the learning rate last rose. It asks halfway
// through the warm-up phase, because by then the others know that. If this is true, the SyncPlanner
// fetches a record and calls RaiseLastRise before it calls Plan. It skips that if the user has
// fixed the end of the phase.
bool FragmentPlanner::NeedsLastRise(const StepTracker& tracker) const {
  return !settings_.is_auto() && may_have_missed_rise_ && tracker.last().is_round() &&
         tracker.last().in_mesh && 2 * tracker.step() >= WarmUpEnd();
}

// Returns the length of the next stride, and how many of its steps this replica takes. `speed` is
// the share of the run's steps that it has time for, and `steps_taken` counts those of the last
// stride.
StrideCounter FragmentPlanner::Plan(const weightmesh_event& event, double speed,
                                    uint64_t steps_taken, StepTracker& tracker,
                                    Decision* decision) {
  if (NeedsLastRise(tracker)) {
    // The joiner has just asked (see NeedsLastRise). In its first rounds it cannot see a rise by
    // itself, so it asks again after each. A replica that lacks the last rise stops at once:
    // NoteRise ignores rises while the flag is set, and only this round can reopen its warm-up
    // phase.
    may_have_missed_rise_ = IsInFirstRounds(tracker) && !lacks_last_rise_;
  }
  replicas_ = event.replicas;
  if (tracker.last().is_round()) MeasureRound(event, speed, steps_taken);
  NoteRise(event, tracker, decision);
  if (!ChoosesStrideAt(tracker.last().round_step)) {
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
      // `event.local_steps` is the measured interval at which weights sync on their own path.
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
void FragmentPlanner::NoteRise(const weightmesh_event& event, const StepTracker& tracker,
                               Decision* decision) {
  const bool has_just_joined = may_have_missed_rise_ && IsInFirstRounds(tracker);
  const bool has_risen = event.is_warming_up != 0;  // the rate's last change was a rise
  const bool was_in_phase = tracker.step() < WarmUpEnd();
  // After the phase a rise is ignored, unless the phase's true end is unknown since a resume.
  if (has_risen && (was_in_phase || lacks_last_rise_) && !has_just_joined) {
    last_rise_ = tracker.step();  // this moves WarmUpEnd()
    const bool has_reopened_phase = !was_in_phase && tracker.step() < WarmUpEnd();
    if (has_reopened_phase) {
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
// With "auto", settings_.local_steps is UINT64_MAX, and so sets no limit here or in StrideAt.
void FragmentPlanner::Advance(uint64_t step, IntervalChoice* choice) const {
  const uint64_t stride_max = (settings_.local_steps - 1) / settings_.fragments + 1;
  choice->Advance(step, stride_max, Peers());
}

// How many peers' fragments one round transfers.
uint64_t FragmentPlanner::Peers() const {
  return settings_.is_auto() ? 1 : std::min(settings_.peers, std::max<uint64_t>(replicas_, 2) - 1);
}

// The chosen stride after a round at `step`. Returns nothing if local_steps set the stride, which
// they also do if the choice is no shorter than theirs.
std::optional<uint64_t> FragmentPlanner::StrideAt(uint64_t step, const StepTracker& tracker) const {
  if (!ChoosesStrideAt(step)) return std::nullopt;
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
  const bool is_choice_due = step >= choice.until();
  if (is_choice_due) {
    Advance(step, &choice);
  } else if (need_count_ >= kNeedsMin) {
    auto needs = needs_;
    const size_t count = std::min<size_t>(need_count_, needs.size());
    std::ranges::sort(needs, std::greater());  // the unused places hold 0, and come last
    const double median = (needs[(count - 1) / 2] + needs[count / 2]) / 2;
    // On a slow replica, the stride must also hold one whole training step (`step_need_`).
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
  // A joiner's `stride_` is stale, so it derives the stride from the registers. The tracker has not
  // followed this event yet, so only `rejoined` shows a join that has happened in this very round.
  const bool is_joiner = tracker.is_joining() || event.rejoined != 0;
  return StepAfter(event.heard_step, is_joiner ? StrideAt(event.heard_step, tracker) : stride_);
}

// The step of the run at which this replica must publish next.
uint64_t FragmentPlanner::StepOfNextRound(const StepTracker& tracker) const {
  if (!tracker.IsNew())
    return std::max(StepAfter(tracker.last().round_step, stride_), tracker.step() + 1);
  // A joiner's first round may be several of the others' rounds away, so it counts their strides
  // for as long as it knows them. Beyond that it syncs at once, and learns the step from the round.
  const bool has_choice = tracker.registers()[MaxRegisters::kLocalSteps] != 0;
  const uint64_t known_until = has_choice ? SharedChoice(tracker.step(), tracker).until() : 0;
  uint64_t step = tracker.last().round_step;
  // `rounds_before` is how many rounds the others have before the joiner's first.
  for (uint64_t k = 0; k <= tracker.last().rounds_before; ++k) {
    if (ChoosesStrideAt(step) && step >= known_until) break;
    step = StepAfter(step, StrideAt(step, tracker));
  }
  // A round can directly follow a join or another round. After a consensus, the CourseDriver runs
  // none before the trainer's next step.
  const bool is_after_consensus = tracker.last().kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  return std::max(step, tracker.step() + (is_after_consensus ? 1 : 0));
}

}  // namespace weightmesh::client
