// Chooses the outer optimizer's step for each tensor, in a run with fixed local steps. At each
// sync, with w the replicas' average and s the optimizer's buffer:
//
//   e = w - s;   s += rate · e;   weights = w + lead · e
//
// That is momentum with a single buffer: momentum = 1 + lead - rate. It multiplies steady progress
// by the *gain* rate / (rate - lead). The default OuterStep, with rate 1 and lead 0, only averages.
//
// The values come from the user, or else from the number of local steps. In the second case they
// are scaled by the tensor's *strength*, which falls from 1 to 0 while the step overshoots. A
// change that the script has made by hand is only averaged. This file also words the warnings about
// all that.
//
// Add registers each tensor once. Each sync then calls Choose for its tensors, NoteShare, and
// TakeWarning. A tensor has two watches, which see the same few hundred samples of its values
// (`sight`): `change` recognizes a script's edits and clamps, and `overshoot` measures the
// strength. In OuterOptions, `has_begun` is false during the warm-up phase, which only averages.
// `rate` and `momentum` are set only if the user has given them.
#include "client/src/sync/outer/outer_rule.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

namespace weightmesh::client {
namespace {

// The step for kUsualSteps local steps or more. Its gain is 3.7.
constexpr uint64_t kUsualSteps = 30;
constexpr double kUsualRate = 0.55;
constexpr double kUsualMomentum = 0.85;
// Below this many local steps the gain falls, to 1 at one step.
constexpr uint64_t kFewSteps = 10;
// The default momentum if the user gives only a rate, and there are at most kFewSteps local steps.
constexpr double kMomentumOfFewSteps = 0.7;
// The result may *replace* the weights, which discards the steps taken while the sync was under
// way. A smaller gain would not make up for those.
constexpr double kReplacingGainMin = 1.5;

// A replica on a slow link takes part in only 1 of 2^h syncs, and h is its number of *halvings*. It
// is *distant* if it syncs a weight less often than every kNearStepsMax steps, and h is at least 2.
// Averaging with a distant replica gets no momentum.
constexpr uint64_t kNearStepsMax = 128;
constexpr uint32_t kDistantHalvingsMin = 2;

// The user's values are never weakened, but cause a warning if they overshoot. That is when this
// share of the weights would have had less than this strength, at this many checks in a row.
constexpr double kOvershootingShareMin = 1.0 / 3;
constexpr double kOvershootingStrength = 0.25;
constexpr uint32_t kOvershootingWindows = 5;

bool IsGiven(const OuterOptions& options) { return options.rate || options.momentum; }

OuterStep MakeStep(double rate, double lead, bool replaces) {
  return {.rate = static_cast<float>(rate),
          .lead = static_cast<float>(lead),
          .replaces = replaces ? 1u : 0u};
}

// Keeps the step within the bounds to which the script clamps the tensor. A weight may pass `low`
// and `high` only as far as the average does, and `floor` and `ceiling` not at all.
void LimitByClamps(const ChangeFindings& findings, OuterStep* step) {
  if (findings.low.bound) step->low = *findings.low.bound;
  if (findings.high.bound) step->high = *findings.high.bound;
  // While weights sit at a clamp, not even quantization error may take them beyond it.
  if (findings.low.is_reached) step->floor = step->low;
  if (findings.high.is_reached) step->ceiling = step->high;
}

}  // namespace

// Validates a caller's settings. A bit in `chosen` leaves that value to the library.
Status ReadOuterOptions(const weightmesh_streaming& settings, OuterOptions* options) {
  constexpr uint64_t kChoices = WEIGHTMESH_CHOOSE_RATE | WEIGHTMESH_CHOOSE_MOMENTUM;
  if (settings.chosen > kChoices || (settings.chosen != 0 && settings.local_steps == 0)) {
    return Invalid("streaming.chosen is " + std::to_string(settings.chosen) + " and local_steps " +
                   std::to_string(settings.local_steps) +
                   ": give a sum of weightmesh_choice, and with it the local steps");
  }
  *options = {};
  options->has_begun = true;
  options->local_steps = settings.local_steps;
  if ((settings.chosen & WEIGHTMESH_CHOOSE_RATE) == 0) {
    options->rate = settings.outer_rate == 0 ? 1 : settings.outer_rate;  // 0 asks for the default
  }
  if ((settings.chosen & WEIGHTMESH_CHOOSE_MOMENTUM) == 0) {
    options->momentum = settings.outer_momentum;
  }
  const double rate = options->rate.value_or(1);
  const double momentum = options->momentum.value_or(0);
  if (rate > 0 && rate <= 2 && momentum >= 0 && momentum < 1) return {};
  return Invalid("streaming.outer_rate is " + std::to_string(rate) + " and outer_momentum is " +
                 std::to_string(momentum) +
                 ": give a rate above 0 and at most 2, and a momentum from 0 to less than 1");
}

// The step for a tensor of that `strength`. The user's values are taken as they are. Otherwise the
// gain rises from 1 with the logarithm of the local steps, and is full from kFewSteps on.
OuterStep OuterStepFor(const OuterOptions& options, double strength) {
  if (!options.has_begun) return {};
  if (IsGiven(options)) {
    const double usual_momentum =
        options.local_steps <= kFewSteps ? kMomentumOfFewSteps : kUsualMomentum;
    const double rate = options.rate.value_or(kUsualRate);
    const double momentum = options.momentum.value_or(usual_momentum);
    return MakeStep(rate, momentum + rate - 1, /*replaces=*/rate != 1 || momentum != 0);
  }
  if (options.local_steps <= 1) return {};
  // With more frequent syncs the rate is lower, so that s trails the weights by equally many steps.
  const auto steps = static_cast<double>(std::min(options.local_steps, kUsualSteps));
  const double rate = 1 - std::pow(1 - kUsualRate, steps / kUsualSteps);
  const double ramp = std::min(std::log(steps) / std::log(double{kFewSteps}), 1.0);
  constexpr double kFullGain = kUsualRate / (1 - kUsualMomentum);
  const double gain = 1 + strength * ramp * (kFullGain - 1);
  const double lead = rate - rate / gain;  // from gain = rate / (rate - lead)
  return MakeStep(rate, lead, /*replaces=*/gain >= kReplacingGainMin);
}

// The least h at which a replica is distant, so that local_steps · 2^h exceeds kNearStepsMax.
uint32_t DistantHalvings(const OuterOptions& options) {
  const uint64_t steps = options.local_steps != 0 ? options.local_steps : kUsualSteps;
  return std::max<uint32_t>(kDistantHalvingsMin, std::bit_width(kNearStepsMax / steps));
}

void OuterRule::Add(std::string name, uint64_t parameters) {
  tensors_.emplace_back().name = std::move(name);
  tensors_.back().parameters = parameters;
  parameters_ += parameters;
}

// Chooses one tensor's step at one sync, from the samples of its values in `sight`.
OuterStep OuterRule::Choose(size_t number, const OuterOptions& options, const TensorSight& sight) {
  Tensor& tensor = tensors_[number];
  const ChangeFindings findings =
      tensor.change.Observe(sight, /*counts_small_jumps=*/!IsGiven(options));
  const bool has_new_strength =
      tensor.overshoot.Observe(sight.left, sight.published, options.local_steps);
  const OvershootWatch& watch = tensor.overshoot;
  OuterStep step = OuterStepFor(options, watch.strength());
  // A jump deserves a warning only if there is an outer step that could have amplified it.
  if (findings.has_jumped && step.rate != 1) WarnOfJump(tensor);
  if (!findings.is_training) step = {};  // plain averaging
  // The strength is measured over a *window* of several syncs, and one has just ended.
  if (has_new_strength && IsGiven(options)) {
    CountOvershoot(step.lead > 0 && watch.strength() < kOvershootingStrength, &tensor);
  }
  // A weight that moves further than this during the sync was set by the script, and is not
  // replaced.
  step.far = findings.far;
  // If all values have one sign, the momentum must not change it, because they may be variances or
  // scales. So the step keeps every weight at least half as far from 0 as the smallest one is.
  if (!IsGiven(options) && step.lead > 0) {
    if (sight.measure.low >= 0) step.low = sight.measure.low / 2;
    if (sight.measure.high <= 0) step.high = sight.measure.high / 2;
  }
  LimitByClamps(findings, &step);
  return step;
}

// Tracks which tensors keep overshooting with the user's values, and warns once if they are many.
// `parameters_overshooting_` sums the tensors that have done so in kOvershootingWindows windows in
// a row. This tensor is taken out of that sum, and added again if it still belongs there.
void OuterRule::CountOvershoot(bool overshoots, Tensor* tensor) {
  uint32_t& windows = tensor->windows_overshot;
  if (windows == kOvershootingWindows) parameters_overshooting_ -= tensor->parameters;
  windows = overshoots ? std::min(windows + 1, kOvershootingWindows) : 0;
  if (windows == kOvershootingWindows) parameters_overshooting_ += tensor->parameters;
  const double share =
      static_cast<double>(parameters_overshooting_) / static_cast<double>(parameters_);
  if (share < kOvershootingShareMin || std::exchange(has_warned_of_overshoot_, true)) return;
  warnings_.push_back(
      "the outer step overshoots with the given outer_rate and outer_momentum: the moves of " +
      tensor->name +
      " oppose each other or grow. They are kept, but may ruin the model. Leave both out, and the "
      "step backs off by itself; or lower outer_momentum or the learning rate");
}

void OuterRule::WarnOfJump(const Tensor& tensor) {
  if (std::exchange(has_warned_of_jump_, true)) return;
  warnings_.push_back(
      tensor.name +
      " has changed by far more than training moves it, so the outer step leaves this change as it "
      "is. A smaller change can pass for training: if the script sets weights itself, call "
      "load_state_dict afterwards, in C weightmesh_reset_outer");
}

// Warns once if this replica or a peer is distant, and so adds little to the run.
// Without a `lead` there is no momentum from which it would be excluded, and so no warning.
void OuterRule::NoteShare(uint32_t halvings, const OuterOptions& options) {
  if (halvings < DistantHalvings(options) || OuterStepFor(options, /*strength=*/1).lead <= 0)
    return;
  if (std::exchange(has_warned_of_share_, true)) return;
  warnings_.push_back(
      "a replica's link is too slow to help much: it takes part in 1 of " +
      std::to_string(1U << halvings) +
      " exchanges, so its training counts less than that of the others. `weightmesh status` names "
      "it. Give it no data that the others lack, or a faster link");
}

const char* OuterRule::TakeWarning() {
  if (warnings_.empty()) return nullptr;
  taken_ = std::move(warnings_.back());
  warnings_.pop_back();
  return taken_.c_str();
}

}  // namespace weightmesh::client
