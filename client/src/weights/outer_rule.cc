// Chooses the outer optimizer's rate, momentum and bounds for each tensor under fixed local steps
// (outer_rule.h). It starts from the user's values or from the number of local steps, weakens the
// step where it overshoots or where the script has edited the weights, and words the warnings about
// that.
#include "client/src/weights/outer_rule.h"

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
// Beside a rate of the user's, with kFewSteps or fewer.
constexpr double kMomentumOfFewSteps = 0.7;
// A smaller gain does not make up for the steps that are lost if the result replaces the weights.
constexpr double kReplacingGainMin = 1.5;

// A replica is distant if it exchanges a weight more rarely than once in this many steps, and than
// once in two of the others' exchanges.
constexpr uint64_t kNearStepsMax = 128;
constexpr uint32_t kDistantHalvingsMin = 2;

// The user's values overshoot if this share of the weights would have had less than this strength
// in this many windows in a row.
constexpr double kOvershootingShareMin = 1.0 / 3;
constexpr double kOvershootingStrength = 0.25;
constexpr uint32_t kOvershootingWindows = 5;

bool IsGiven(const OuterOptions& terms) { return terms.rate || terms.momentum; }

OuterStep MakeStep(double rate, double lead, bool replaces) {
  return {static_cast<float>(rate), static_cast<float>(lead), replaces ? 1u : 0u};
}

void LimitByClamps(const ChangeFindings& findings, OuterStep* step) {
  if (findings.low.bound) step->low = *findings.low.bound;
  if (findings.high.bound) step->high = *findings.high.bound;
  // Then not even the wire's rounding may take a weight beyond the clamp.
  if (findings.low.is_reached) step->floor = step->low;
  if (findings.high.is_reached) step->ceiling = step->high;
}

}  // namespace

Status ReadOuterOptions(const weightmesh_streaming& settings, OuterOptions* terms) {
  constexpr uint64_t kChoices = WEIGHTMESH_CHOOSE_RATE | WEIGHTMESH_CHOOSE_MOMENTUM;
  if (settings.chosen > kChoices || (settings.chosen != 0 && settings.local_steps == 0)) {
    return Invalid("streaming.chosen is " + std::to_string(settings.chosen) + " and local_steps " +
                   std::to_string(settings.local_steps) +
                   ": give a sum of weightmesh_choice, and with it the local steps");
  }
  *terms = {};
  terms->has_begun = true;
  terms->local_steps = settings.local_steps;
  if ((settings.chosen & WEIGHTMESH_CHOOSE_RATE) == 0) {
    terms->rate = settings.outer_rate == 0 ? 1 : settings.outer_rate;
  }
  if ((settings.chosen & WEIGHTMESH_CHOOSE_MOMENTUM) == 0) {
    terms->momentum = settings.outer_momentum;
  }
  const double rate = terms->rate.value_or(1);
  const double momentum = terms->momentum.value_or(0);
  if (rate > 0 && rate <= 2 && momentum >= 0 && momentum < 1) return {};
  return Invalid("streaming.outer_rate is " + std::to_string(rate) + " and outer_momentum is " +
                 std::to_string(momentum) +
                 ": give a rate above 0 and at most 2, and a momentum from 0 to less than 1");
}

OuterStep OuterStepFor(const OuterOptions& terms, double strength) {
  if (!terms.has_begun) return {};
  if (IsGiven(terms)) {
    const double usual = terms.local_steps <= kFewSteps ? kMomentumOfFewSteps : kUsualMomentum;
    const double rate = terms.rate.value_or(kUsualRate);
    const double momentum = terms.momentum.value_or(usual);
    return MakeStep(rate, momentum + rate - 1, rate != 1 || momentum != 0);
  }
  if (terms.local_steps <= 1) return {};
  // The outer buffer trails the weights by equally many steps, however often it is renewed.
  const auto steps = static_cast<double>(std::min(terms.local_steps, kUsualSteps));
  const double rate = 1 - std::pow(1 - kUsualRate, steps / kUsualSteps);
  const double share = std::min(std::log(steps) / std::log(double{kFewSteps}), 1.0);
  const double gain = 1 + strength * share * (kUsualRate / (1 - kUsualMomentum) - 1);
  return MakeStep(rate, rate - rate / gain, gain >= kReplacingGainMin);
}

uint32_t DistantHalvings(const OuterOptions& terms) {
  const uint64_t steps = terms.local_steps != 0 ? terms.local_steps : kUsualSteps;
  return std::max<uint32_t>(kDistantHalvingsMin, std::bit_width(kNearStepsMax / steps));
}

void OuterRule::Add(std::string name, uint64_t parameters) {
  tensors_.emplace_back().name = std::move(name);
  tensors_.back().parameters = parameters;
  parameters_ += parameters;
}

OuterStep OuterRule::Choose(size_t number, const OuterOptions& terms, const TensorSight& sight) {
  Tensor& tensor = tensors_[number];
  const ChangeFindings findings = tensor.change.Look(sight, /*heeds_small_jumps=*/!IsGiven(terms));
  const bool has_window = tensor.overshoot.Look(sight.left, sight.published, terms.local_steps);
  const OvershootWatch& watch = tensor.overshoot;
  OuterStep step = OuterStepFor(terms, watch.strength());
  if (findings.has_jumped && step.rate != 1) WarnOfJump(tensor);
  if (!findings.is_training) step = {};
  if (has_window && IsGiven(terms)) {
    CountOvershoot(step.lead > 0 && watch.strength() < kOvershootingStrength, &tensor);
  }
  step.far = findings.far;
  // Values of one sign keep it: they may be variances or scales.
  if (!IsGiven(terms) && step.lead > 0) {
    if (sight.measure.low >= 0) step.low = sight.measure.low / 2;
    if (sight.measure.high <= 0) step.high = sight.measure.high / 2;
  }
  LimitByClamps(findings, &step);
  return step;
}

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

void OuterRule::NoteShare(uint32_t halvings, const OuterOptions& terms) {
  if (halvings < DistantHalvings(terms) || OuterStepFor(terms, 1).lead <= 0) return;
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
