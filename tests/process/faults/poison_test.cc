// One replica has weights that are not finite. All readers refuse the segments with these weights
// and take its other segments, and the weights of all others stay finite.
#include <gtest/gtest.h>

#include <cmath>

#include "daemon/core/messages/run_config.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::poison_test {
namespace {

constexpr int kReplicas = 4;
constexpr int kPoisoned = 2;
constexpr uint64_t kPoisonedSegments = 2;  // the first holds NaN, the last one infinity

class Poison : public ::testing::TestWithParam<WireFormat> {};

TEST_P(Poison, SegmentsThatAreNotFiniteAreRefused) {
  DaemonMesh mesh(kReplicas);
  GossipOptions options;
  options.run_id = "poison";
  options.wire = GetParam();
  options.replicas = kReplicas;
  options.parameters = 40'000;
  options.steps = 200;
  options.poisoned = kPoisoned;
  options.poison_step = 21;
  GossipRun run(&mesh, options);
  const uint64_t poisoned_rounds = options.steps - options.poison_step + 1;
  uint64_t refused = 0;
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k);
    ASSERT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.Pulls(Outcome::kArrived) + result.Pulls(Outcome::kRefused),
              options.steps * options.segments)
        << result.DescribePulls() << " of replica " << k;
    uint64_t not_finite = 0;
    for (const float weight : result.weights) not_finite += !std::isfinite(weight);
    EXPECT_EQ(not_finite, k == kPoisoned ? 2u : 0u) << "replica " << k;
    refused += result.Pulls(Outcome::kRefused);
    EXPECT_EQ(result.Pulls(Outcome::kRefused) == 0, k == kPoisoned) << "replica " << k;
    EXPECT_EQ(CountOf(run.Stats(k), v1::OUTCOME_REFUSED), result.Pulls(Outcome::kRefused));
  }
  // Each segment of its snapshots has one reader.
  EXPECT_EQ(refused, poisoned_rounds * kPoisonedSegments);
}

INSTANTIATE_TEST_SUITE_P(Wires, Poison,
                         ::testing::Values(WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8),
                         [](const auto& info) { return std::string(WireName(info.param)); });

}  // namespace
}  // namespace weightmesh::poison_test
