// AdamW (Loshchilov, Hutter 2019, arXiv 1711.05101). Optimizers of this kind gain most from the
// frequent exchanges of --local-steps auto.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace letter {

// The optimizer's state for one model.
class AdamW {
 public:
  // Each step takes learning_rate times this share off the parameters.
  static constexpr double kWeightDecay = 0.1;

  explicit AdamW(size_t parameters) : mean_(parameters), mean_square_(parameters) {}

  // REQUIRES: both spans have the length that the constructor got.
  void Step(std::span<float> parameters, std::span<const float> gradient, double learning_rate);

 private:
  std::vector<float> mean_;  // both are moving means of the gradient
  std::vector<float> mean_square_;
  double steps_ = 0;
};

}  // namespace letter
