// Tests the warning of local_steps="auto" for replicas that train on the same batches. The detector
// sees *reductions*: the updates of all replicas to one slice of the model (a *segment*).
#include "client/src/sync/global/optimizer/same_batch_detector.h"

#include <gtest/gtest.h>

#include <random>
#include <vector>

#include "client/src/sync/global/format/code.h"

namespace weightmesh::client::global {
namespace {

// By how much the updates of two replicas differ, relative to their size.
constexpr float kEqualBits = 0;
constexpr float kOnlyRounding = 1e-4F;
constexpr float kOtherBatches = 1;

std::vector<float> WithNoise(std::vector<float> values, float deviation, std::mt19937* random) {
  std::normal_distribution<float> normal;
  for (float& value : values) value += deviation * normal(*random);
  return values;
}

// Syncs two replicas 20 times, and returns the number of warnings. The model has one matrix for
// each of the `differences`. They are embedding tables if `are_tables`.
int CountWarnings(const std::vector<float>& differences, bool are_tables = false) {
  const TensorShape matrix = {.parameters = 8192, .rows = 128, .is_table = are_tables};
  const Layout layout(std::vector(differences.size(), matrix), /*replicas=*/2);
  std::mt19937 random(1);
  SameBatchDetector detector;
  int warnings = 0;
  for (uint64_t step = 1; step <= 20; ++step) {
    for (const Segment& segment : layout.segments) {
      const Piece& piece = segment.pieces[0];
      const std::vector<float> zeros(piece.size());
      const std::vector<float> common = WithNoise(zeros, 1, &random);
      Reduction reduction;
      reduction.segment = &segment;
      reduction.global = WithNoise(zeros, 10, &random);
      for (int replica = 0; replica < 2; ++replica) {
        const std::vector<float> update = WithNoise(common, differences[piece.tensor], &random);
        reduction.updates.push_back({.tags = {Tag{}},
                                     .run_step = step,
                                     .local_steps = 1,
                                     .code = EncodeSegment(segment, update, /*bits=*/32)});
      }
      detector.See(reduction);
      if (detector.TakeDetection()) ++warnings;
    }
  }
  return warnings;
}

TEST(SameBatchDetector, WarnsOnceIfAllUpdatesAreAlike) {
  for (const float alike : {kEqualBits, kOnlyRounding}) {
    EXPECT_EQ(CountWarnings({alike}), 1) << alike;
    EXPECT_EQ(CountWarnings({alike, alike, alike}), 1) << alike;
  }
  EXPECT_EQ(CountWarnings({kOtherBatches, kOtherBatches}), 0);
}

// After a resume, weights without a gradient move by the same loaded momentum on all replicas.
TEST(SameBatchDetector, IgnoresIdleTablesAndOneIdleMatrix) {
  for (const float alike : {kEqualBits, kOnlyRounding}) {
    EXPECT_EQ(CountWarnings({alike, kOtherBatches}), 0) << alike;
    EXPECT_EQ(CountWarnings({kOtherBatches, alike}), 0) << alike;
    EXPECT_EQ(CountWarnings({alike, alike}, /*are_tables=*/true), 0) << alike;
  }
}

}  // namespace
}  // namespace weightmesh::client::global
