// With local_steps="auto", the trainer submits the events BEFORE_ROUND, AFTER_ROUND and MEASURED
// after every training step, to move weights. Only some of those calls end a *round*, in which the
// replicas align their step numbers. This file folds the other calls into the next one that does.
// It also keeps the *regime*, which says whether the run is pretraining or fine-tuning.
#include "client/src/course/step_calls.h"

#include <algorithm>
#include <utility>

namespace weightmesh::client {
namespace {

// The values above ADAPTIVE say that the run is pretraining or fine-tuning.
bool IsKnownRegime(uint64_t regime) { return regime > WEIGHTMESH_ADAPTIVE; }

}  // namespace

// Returns true if the planner must ignore the event, because this step's call does not end the
// round (`keeps_round_`). It adds `seconds_`, the training time of the round's earlier steps, to
// the event. `is_due_` holds from the end of a training step until its MEASURED.
bool StepCalls::Absorb(weightmesh_event* event) {
  if (event->kind == WEIGHTMESH_EVENT_BEFORE_ROUND && is_due_)
    step_seconds_ = {step_seconds_[1], step_seconds_[2], event->train_seconds};
  event->train_seconds += seconds_;
  if (IsAfterSync(*event)) {
    // An entry, a consensus, a lost connection or a rejoin ends the round early.
    const bool is_ordinary_call =
        event->kind == WEIGHTMESH_EVENT_AFTER_ROUND && event->in_mesh != 0 && event->rejoined == 0;
    keeps_round_ &= is_ordinary_call;
    return keeps_round_;
  }
  if (event->kind != WEIGHTMESH_EVENT_MEASURED) return false;
  if (event->local_steps != 0) local_steps_ = event->local_steps;
  is_from_scratch_ |= event->is_from_scratch != 0;
  if (IsKnownRegime(event->regime)) regime_ = event->regime;
  seconds_ = keeps_round_ ? event->train_seconds : 0;
  is_due_ = false;
  return std::exchange(keeps_round_, false);
}

void StepCalls::Describe(weightmesh_streaming* streaming) const {
  streaming->chosen =
      (keeps_round_ ? WEIGHTMESH_KEEP_ROUND : 0) | (is_due_ ? WEIGHTMESH_COUNT_STEP : 0);
  streaming->is_from_scratch = was_from_scratch_ ? 1 : 0;
  streaming->regime = resumed_regime_;
  streaming->step_seconds = StepSeconds();
}

// The duration of one step of the run. A slow replica skips steps, so that is less than one of its
// own. The median of three ignores a pause, and the slow first steps of a compiled model.
double StepCalls::StepSeconds() const {
  const auto [oldest, middle, newest] = step_seconds_;
  if (oldest == 0) return speed_ * newest;  // fewer than three steps are known
  const double median = std::clamp(newest, std::min(oldest, middle), std::max(oldest, middle));
  return speed_ * median;
}

// 1 stands for a run of unknown regime whose weights move too fast for fine-tuning.
uint64_t StepCalls::SaveRegime() const { return std::max(regime_, uint64_t{is_from_scratch_}); }

void StepCalls::LoadRegime(uint64_t saved) {
  is_from_scratch_ = was_from_scratch_ = saved == 1;
  regime_ = resumed_regime_ = IsKnownRegime(saved) ? saved : 0;
}

}  // namespace weightmesh::client
