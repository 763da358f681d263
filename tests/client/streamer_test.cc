// The Streamer for host memory, with every wire: its formulas, and what it never mixes.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "tests/client/stream_replica.h"

namespace weightmesh::client {
namespace {

TEST(StreamerTest, AveragesThreeReplicas) {
  for (const WireFormat wire : kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    const FragmentedModel model = MakeFragmentedModel({{5, 0, 300000, 77, 9000}, {3}, 2, 1}, wire);
    std::mt19937 random(1);
    const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
    StreamReplica a(&model, 1, start), b(&model, 2, start), c(&model, 3, start);
    for (StreamReplica* replica : {&a, &b, &c}) AddNoise(0.1f, &random, replica->x);
    const std::vector<float> before = a.x;
    for (uint32_t fragment = 0; fragment < 2; ++fragment) {
      for (StreamReplica* replica : {&a, &b, &c}) EXPECT_TRUE(replica->Publish(fragment).is_finite);
      const ReachCount reach = a.Apply({&b, &c});
      EXPECT_EQ(reach.parameters, model.parameters);
      EXPECT_EQ(reach.out_of_reach, 0u);
    }
    const float error = wire == WireFormat::kFp32   ? 1e-6f
                        : wire == WireFormat::kMod4 ? 0.04f
                                                    : 0.015f;
    for (size_t i = 0; i < model.parameters; ++i) {
      ASSERT_NEAR(a.x[i], (before[i] + b.x[i] + c.x[i]) / 3, error) << i;
      ASSERT_NEAR(a.s()[i], a.x[i], 1e-6) << i;
    }
  }
}

}  // namespace
}  // namespace weightmesh::client
