// Replicas of one daemon whose snapshots are on a GPU end with the bits of the reference, also
// beside replicas on CPUs.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "tests/process/testing/examine.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::gpu_snapshots_test {
namespace {

constexpr int kReplicas = 4;

DaemonMeshOptions WithGpus() {
  return {.config = "gpu_snapshots: GPU_SNAPSHOTS_ANY_NETWORK",
          .environment = {"WEIGHTMESH_GPU_DOUBLE_STRICT=1"}};
}

class GpuSnapshotsTest : public ::testing::Test {
 protected:
  GpuSnapshotsTest() : mesh_(1, WithGpus()) {
    options_.replicas = kReplicas;
    options_.gpu_snapshots = true;
  }

  void ExpectReference() {
    GossipRun run(&mesh_, options_);
    const std::vector<std::vector<float>> expected = ReferenceWeights(options_);
    for (int k = 0; k < kReplicas; ++k) {
      const TrainerResult result = run.Result(k);
      ASSERT_EQ(result.exit_code, 0) << "trainer " << k << mesh_.Logs();
      EXPECT_EQ(result.Pulls(Outcome::kArrived), options_.steps * options_.segments)
          << result.DescribePulls() << " of replica " << k;
      EXPECT_TRUE(result.weights == expected[k]) << "replica " << k;
    }
  }

  DaemonMesh mesh_;
  GossipOptions options_;
};

TEST_F(GpuSnapshotsTest, AllOnGpus) {
  options_.run_id = "all";
  options_.on_gpu_every = 1;
  ExpectReference();
}

TEST_F(GpuSnapshotsTest, HalfOnGpus) {
  options_.run_id = "half";
  options_.on_gpu_every = 2;
  options_.wire = WireFormat::kBf16;
  ExpectReference();
}

// The daemon has broken no rule of the driver, and leaves nothing behind.
TEST_F(GpuSnapshotsTest, TheDaemonEndsInOrder) {
  options_.run_id = "ends";
  options_.on_gpu_every = 1;
  options_.steps = 2;
  ExpectReference();
  EXPECT_EQ(mesh_.Kill(0, SIGTERM), 0) << mesh_.daemon(0).Log();
}

TEST(GpuDoctor, MeasuresGpuMemoryOfAnotherDaemon) {
  const DaemonMesh mesh(2, WithGpus());
  ASSERT_TRUE(Await([&] { return mesh.Topology(0, "").nodes_size() == 2; }));
  const Examined examined = Examine(mesh.address(0));
  EXPECT_EQ(examined.exit_code, 0) << examined.text << mesh.Logs();
  EXPECT_THAT(examined.text,
              ::testing::ContainsRegex("host memory .*B/s from .* over tcp \\(lo\\)"));
  EXPECT_THAT(examined.text, ::testing::ContainsRegex("GPU memory .*B/s from " + mesh.address(1)));
}

}  // namespace
}  // namespace weightmesh::gpu_snapshots_test
