// Applies the outer step tensor by tensor. whole_model_step.h has the formula.
#include "client/src/sync/outer/whole_model_step.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "client/src/weights/fragment_plan.h"

namespace weightmesh::client {
namespace {

// If the user gives only one of rate and momentum, these supply the other. The rate is that of the
// DiLoCo paper. With few local steps, syncs are frequent and a high momentum overshoots.
constexpr double kDilocoRate = 0.7;
constexpr double kDilocoMomentum = 0.8;
constexpr double kDilocoMomentumOfFewSteps = 0.5;
constexpr uint64_t kDilocoFewSteps = 10;

TensorMeasure MeasureTensor(std::span<const float> values, const float* before) {
  TensorMeasure measure;
  bool has_nan = false;
  for (size_t i = 0; i < values.size(); ++i) {
    const float move = std::abs(before[i] - values[i]);
    measure.low = std::min(measure.low, values[i]);
    measure.high = std::max(measure.high, values[i]);
    measure.move = std::max(measure.move, move);
    has_nan |= std::isnan(move);
  }
  if (has_nan) measure.move = NAN;
  return measure;
}

}  // namespace

void WholeModelStep::NoteRound(const weightmesh_round& round) {
  const bool has_missed_round = round_ != 0 && round_ + 1 < round.round;
  round_ = round.round;
  // In these cases there was no average of weights of one age.
  if (round.rejoined != 0 || round.healed != 0 || has_missed_round ||
      round.pulls[WEIGHTMESH_ARRIVED] == 0) {
    Forget();
  }
  due_ = round.rejoined != 0 || round.segments != 0 ? Due::kStep : Due::kNothing;
  // An *uneven* segment involves a replica on a slow link, which takes part in fewer rounds.
  gaps_.clear();
  const std::vector<uint64_t>& bounds = plan_.request.segment_bounds;
  for (size_t k = 0; k < round.mixed_count; ++k) {
    if (round.mixed[k] == 0 || (round.uneven != nullptr && round.uneven[k] != 0))
      gaps_.push_back({bounds[k], bounds[k + 1] - bounds[k]});
  }
}

Status WholeModelStep::BeforeAverage(const Weights& weights, uint64_t step) {
  gaps_.clear();
  return slow_.empty() || std::exchange(synced_step_, step) == step ? Status{} : Step(weights);
}

void WholeModelStep::NoteAverage(uint64_t last_round, bool was_replaced) {
  if (last_round != 0) round_ = last_round;
  if (was_replaced) Forget();
  due_ = Due::kTakeWeights;
}

void WholeModelStep::Forget() {
  slow_ = std::vector<float>();
  velocity_ = std::vector<float>();
}

Status WholeModelStep::Finish(const Weights& weights,
                              const std::optional<weightmesh_streaming>& settings, uint64_t step) {
  synced_step_ = step;
  const Due due = std::exchange(due_, Due::kNothing);
  if (due == Due::kNothing || (!settings && (due == Due::kStep || slow_.empty()))) return {};
  if (settings) {
    if (Status status = ReadOuterOptions(*settings, &options_); !status.ok()) return status;
  }
  if (options_.rate || options_.momentum) {
    const bool are_few = options_.local_steps <= kDilocoFewSteps;
    options_.rate = options_.rate.value_or(kDilocoRate);
    options_.momentum =
        options_.momentum.value_or(are_few ? kDilocoMomentumOfFewSteps : kDilocoMomentum);
  }
  if (due == Due::kStep && !slow_.empty()) return Step(weights);
  // The training goes on from these weights. After a global average it keeps its velocity.
  slow_.resize(flat_.size());
  velocity_.resize(flat_.size());
  return flat_.Read(weights, 0, slow_);
}

// Running statistics are only averaged. A tensor on a GPU passes through host memory.
Status WholeModelStep::Step(const Weights& weights) {
  // The gaps stay as they are, and lose their velocity.
  for (const auto [first, count] : gaps_) {
    if (Status status = flat_.Read(weights, first, {&slow_[first], count}); !status.ok())
      return status;
    std::fill_n(&velocity_[first], count, 0);
  }
  flat_.Touch(flat_.all(), /*writes=*/true);
  const bool is_on_host = plan_.memory == WEIGHTMESH_HOST;
  std::vector<float> copy;
  size_t number = 0;  // in rule_
  uint64_t end = 0;
  for (size_t k = 0; k < plan_.tensor_parameters.size(); ++k) {
    const uint64_t count = plan_.tensor_parameters[k];
    const uint64_t first = std::exchange(end, end + count);
    if (count == 0 || plan_.request.tensors[k].kind != attach::TensorKind::kWeight) continue;
    if (number == rule_.tensors()) rule_.Add(plan_.request.tensors[k].name, count);
    copy.resize(is_on_host ? 0 : count);
    if (Status status = flat_.Read(weights, first, copy); !status.ok()) return status;
    StepTensor(number++, k, first, is_on_host ? std::span(weights.data[k], count) : copy, weights);
    if (Status status = flat_.Write(weights, first, copy); !status.ok()) return status;
  }
  return {};
}

void WholeModelStep::StepTensor(size_t number, size_t k, uint64_t first, std::span<float> values,
                                const Weights& weights) {
  float* const slow = &slow_[first];
  float* const velocity = &velocity_[first];
  std::vector<float> before(SamplesOf(values.size()));
  std::vector<float> after(before.size());
  CopySamples(slow, values.size(), before.data());
  CopySamples(values.data(), values.size(), after.data());
  // The trainer is blocked during this kind of sync, so the weights are still as published.
  const OuterStep step =
      rule_.Choose(number, options_,
                   {.left = before,
                    .published = after,
                    .now = after,
                    .measure = MeasureTensor(values, slow),
                    .steps = options_.local_steps,
                    .is_trained = weights.untrained == nullptr || weights.untrained[k] == 0});
  if (step.rate == 1 && step.lead == 0) {  // no optimizer has made this change
    std::ranges::copy(values, slow);
    std::fill_n(velocity, values.size(), 0);
    return;
  }
  // Nesterov's formula, with slow = w + change, takes back the share 1 - rate of the change.
  const bool is_given = options_.rate.has_value();
  const auto momentum = static_cast<float>(options_.momentum.value_or(1.0 + step.lead - step.rate));
  const auto lead = static_cast<float>(is_given ? *options_.rate * *options_.momentum : step.lead);
  const auto taken_back = static_cast<float>(1 - options_.rate.value_or(1));
  for (size_t i = 0; i < values.size(); ++i) {
    // A weight that the script has pruned to 0 must stay 0.
    const bool is_pruned = values[i] == 0 && slow[i] != 0;
    const float change = is_pruned ? 0 : slow[i] - values[i];
    velocity[i] = is_pruned ? 0 : momentum * velocity[i] + change;
    const float moved = values[i] + taken_back * change - lead * velocity[i];
    slow[i] = values[i] = std::min(std::max(moved, step.low), step.high);
  }
}

}  // namespace weightmesh::client
