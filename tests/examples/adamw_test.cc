// Tests the AdamW optimizer of the C++ example trainer against two steps worked out on paper. The
// arguments of Step are the weights, the gradient and the learning rate.
#include "client/examples/adamw.h"

#include <gtest/gtest.h>

#include <vector>

namespace letter {
namespace {

TEST(AdamW, TwoStepsByHand) {
  AdamW adamw(2);
  std::vector<float> weights = {1, 2};

  // Adam's first step is as long as the learning rate. The weight decay takes 0.1 * 0.5 = 5 %.
  adamw.Step(weights, std::vector<float>{4, 0}, 0.5);
  EXPECT_NEAR(weights[0], 0.45, 1e-5);
  EXPECT_NEAR(weights[1], 1.9, 1e-5);

  // With bias correction, the first moment is (0.36 - 0.4) / 0.19, and the second is still 16.
  adamw.Step(weights, std::vector<float>{-4, 0}, 1);
  EXPECT_NEAR(weights[0], 0.405 + 0.01 / 0.19, 1e-5);
  EXPECT_NEAR(weights[1], 1.71, 1e-5);
}

}  // namespace
}  // namespace letter
