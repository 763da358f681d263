// The optimizer of the example trainer, which learns to recognize letters without any framework:
// AdamW (Loshchilov, Hutter 2019, arXiv 1711.05101). It is offered because optimizers of this kind
// gain most from the frequent syncs of the trainer's option --local-steps auto.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace letter {

// The optimizer's state for one model.
class AdamW {
 public:
  // Each step shrinks the parameters by learning_rate times this share.
  static constexpr double kWeightDecay = 0.1;

  explicit AdamW(size_t parameters) : mean_(parameters), mean_square_(parameters) {}

  // REQUIRES: both spans have the length that the constructor got.
  void Step(std::span<float> parameters, std::span<const float> gradient, double learning_rate);

 private:
  std::vector<float> mean_;  // moving averages of the gradient and of its square
  std::vector<float> mean_square_;
  double steps_ = 0;  // for the bias correction
};

}  // namespace letter
