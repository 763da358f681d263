// The AdamW optimizer of the example trainer (adamw.h): bias-corrected moments, with the weight
// decay applied separately from the gradient.
#include "client/examples/adamw.h"

#include <cmath>

namespace letter {
namespace {

constexpr float kBeta1 = 0.9F;
constexpr float kBeta2 = 0.99F;
constexpr float kEpsilon = 1e-8F;

}  // namespace

void AdamW::Step(std::span<float> parameters, std::span<const float> gradient,
                 double learning_rate) {
  ++steps_;
  const auto decay_factor = static_cast<float>(1 - learning_rate * kWeightDecay);
  // Both moving averages begin at 0, and these two factors remove the resulting bias.
  const auto corrected_rate =
      static_cast<float>(learning_rate / (1 - std::pow(double{kBeta1}, steps_)));
  const auto square_correction = static_cast<float>(1 / (1 - std::pow(double{kBeta2}, steps_)));
  for (size_t i = 0; i < parameters.size(); ++i) {
    mean_[i] += (1 - kBeta1) * (gradient[i] - mean_[i]);
    mean_square_[i] += (1 - kBeta2) * (gradient[i] * gradient[i] - mean_square_[i]);
    parameters[i] =
        decay_factor * parameters[i] -
        corrected_rate * mean_[i] / (std::sqrt(square_correction * mean_square_[i]) + kEpsilon);
  }
}

}  // namespace letter
