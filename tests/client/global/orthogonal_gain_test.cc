// Tests the length of the outer optimizer's orthogonalized step (momentum.cc).
//
// Orthogonalizing an update levels its singular values, and keeps its norm. The result advances
// less along the update than the update itself does. In pretraining, a *gain* makes up for that if
// the learning rate is what limits the training, and so does a part of the plain step.
#include <gtest/gtest.h>

#include <cmath>
#include <utility>
#include <vector>

#include "client/src/sync/global/format/regime.h"
#include "client/src/sync/global/optimizer/momentum.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

constexpr uint32_t kSide = 16;
constexpr double kNoise = 1.21;       // enough disagreement that the whole step is orthogonalized
constexpr double kMemorySteps = 1e9;  // keeps the momentum too small to add to the step
// Values of the weights. An update, whose root mean square is 0.4, changes them by 2 %, and
// hardly at all.
constexpr float kUsualWeight = 20;
constexpr float kLargeWeight = 1e6;

// The step, relative to the one that no orthogonalization would give.
struct Ratios {
  double length;
  double advance;  // along the update
};

// A square matrix that two replicas train.
class Matrix {
 public:
  Matrix(Regime regime, float weight, bool is_table = false)
      : shape_{.rows = kSide,
               .columns = kSide,
               .is_matrix = !is_table,
               .table_columns = is_table ? kSide : 0},
        weights_(shape_.size(), weight),
        peak_(regime == Regime::kAdaptive ? 1 : PeakOf(regime)) {}

  // Takes an outer step. The mean update is diagonal, with one singular value of 5 and the others
  // 1. `shift` moves that diagonal, so updates with different shifts are orthogonal.
  Ratios Sync(uint32_t shift, uint64_t run_step = 1000, double local_steps = 1) {
    std::vector<float> update(shape_.size());
    for (uint32_t row = 0; row < kSide; ++row)
      update[row * kSide + (row + shift) % kSide] = row == 0 ? 5 : 1;
    std::vector<float> sum(update.size()), step = update;
    AddScaled(2, update, sum);
    ClippedMean mean;
    mean.values = step;
    mean.training = {.values = sum,
                     .rms = kNoise * Rms(sum),
                     .steps = 2 * local_steps,
                     .replicas = 2,
                     .mass = 2};
    mean.replica_share = 0.5;
    Scratch scratch;
    AddAdaptiveMomentum({shape_, weights_, momentum_, signs_, peak_, run_step}, kMemorySteps, &mean,
                        step, &scratch);
    const double plain = std::sqrt(kNoise) * Rms(update);
    return {.length = Rms(step) / plain,
            .advance = MeanProduct(step, update) / Rms(update) / plain};
  }

 private:
  const Piece shape_;
  const std::vector<float> weights_;
  std::vector<float> momentum_ = std::vector<float>(shape_.size());
  LearningRateSigns signs_;
  float peak_;  // encodes the regime. A measured 1 makes the adaptive one orthogonalize.
};

void ExpectNoGain(const Ratios& step) {
  EXPECT_NEAR(step.length, 1, 1e-4);
  EXPECT_LT(step.advance, 0.95);
}

void ExpectFullGain(const Ratios& step) {
  EXPECT_GT(step.length, 1.05);
  EXPECT_NEAR(step.advance, 1, 1e-4);
}

TEST(OrthogonalGain, ANewMatrixAlsoGetsHalfOfThePlainStepUntilItChangesItsDirection) {
  Matrix matrix(Regime::kPretraining, kUsualWeight);
  std::vector<Ratios> drifting;
  drifting.reserve(3);
  for (int sync = 0; sync < 3; ++sync) drifting.push_back(matrix.Sync(/*shift=*/0));
  for (uint32_t shift = 1; shift < 4; ++shift) {
    const Ratios turning = matrix.Sync(shift);
    ExpectNoGain(turning);
    for (const Ratios& each : drifting) EXPECT_NEAR(each.advance, turning.advance + 0.5, 1e-4);
  }
}

TEST(OrthogonalGain, InTheFirstStepsAllOfThePlainStepIsAddedInAnyDirection) {
  for (const bool is_table : {false, true}) {
    Matrix matrix(Regime::kPretraining, kUsualWeight, is_table);
    uint32_t shift = 0;
    matrix.Sync(shift);
    const Ratios later = matrix.Sync(++shift);
    ExpectNoGain(later);
    for (const auto& [step, share] : {std::pair(1, 1.0), {17, 1.0}, {25, 0.5}, {33, 0.0}})
      EXPECT_NEAR(matrix.Sync(++shift, step).advance, later.advance + share, 1e-4);
  }
}

TEST(OrthogonalGain, RareSyncsGetNoneOfThePlainStep) {
  Matrix matrix(Regime::kPretraining, kUsualWeight);
  uint32_t shift = 0;
  matrix.Sync(shift);
  const Ratios later = matrix.Sync(++shift);
  for (const auto& [local_steps, share] : {std::pair(5.0, 1.0), {8, 0.4}, {10, 0.0}, {16, 0.0}})
    EXPECT_NEAR(matrix.Sync(++shift, 16, local_steps).advance, later.advance + share, 1e-4);
}

TEST(OrthogonalGain, AMatrixThatChangesSlowlyGetsItInAnyDirection) {
  Matrix matrix(Regime::kPretraining, kLargeWeight);
  matrix.Sync(/*shift=*/0);
  for (uint32_t shift = 1; shift < 4; ++shift) ExpectFullGain(matrix.Sync(shift));
}

TEST(OrthogonalGain, TheDirectionOfAnOutputLayerCountsOnlyIfItChangesSlowly) {
  Matrix fast(Regime::kPretraining, kUsualWeight, /*is_table=*/true);
  Matrix slow(Regime::kPretraining, kLargeWeight, /*is_table=*/true);
  fast.Sync(/*shift=*/0);  // shows its speed
  for (int sync = 0; sync < 3; ++sync) {
    ExpectNoGain(fast.Sync(/*shift=*/0));
    EXPECT_NEAR(slow.Sync(/*shift=*/0).advance, 1.5, 1e-4);
  }
}

TEST(OrthogonalGain, TheAdaptiveRegimeHasNone) {
  for (const float weight : {kUsualWeight, kLargeWeight}) {
    Matrix matrix(Regime::kAdaptive, weight);
    for (const int step : {1, 2, 1000}) ExpectNoGain(matrix.Sync(/*shift=*/0, step));
  }
}

}  // namespace
}  // namespace weightmesh::client::global
