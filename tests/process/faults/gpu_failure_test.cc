// A GPU fails while UCX copies snapshots from it, and UCX ends the daemon. The daemon's other runs
// go on: their trainers train alone until the daemon is back, and then join again.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <memory>
#include <string>
#include <vector>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::gpu_failure_test {
namespace {

using ::testing::HasSubstr;

constexpr int kHit = 1;  // this daemon, and the replicas of both runs there

// CUDA's driver, where the call with the number `fault` returns an error.
std::vector<std::string> GpuWith(const std::string& fault) {
  return {"WEIGHTMESH_GPU_DOUBLE_FAULTS=" + fault};
}

// Two replicas that do not learn, so the weights of both must stay those of the start.
GossipOptions EndlessRun(const std::string& run_id, bool on_gpu) {
  GossipOptions options;
  options.run_id = run_id;
  options.replicas = 2;
  options.steps = 0;
  options.parameters = 50'000;
  options.learning = 0;
  options.step_ms = {10};
  options.delays = true;
  options.on_gpu_every = on_gpu ? 2 : 0;  // replica 1
  options.gpu_snapshots = on_gpu;
  return options;
}

class GpuFailureTest : public ::testing::Test {
 protected:
  static bool AwaitActive(const GossipRun& run) {
    return run.AwaitState(kHit, v1::REPLICA_STATE_ACTIVE);
  }
  static void ExpectStartWeights(GossipRun* run) {
    const std::vector<TrainerResult> results = run->ExpectStartWeights();
    for (int k = 0; k < 2; ++k) EXPECT_EQ(results[k].alone > 0, k == kHit) << results[k].alone;
  }

  // Both runs train until the GPU fails, and daemon kHit has ended.
  void TrainUntilTheGpuFails() {
    ASSERT_TRUE(beside_.AwaitRounds(10, {kHit}));
    mesh_.daemon(kHit).ExpectEnd();
    on_gpu_ = std::make_unique<GossipRun>(&mesh_, EndlessRun("on-gpu", true));
    EXPECT_EQ(mesh_.daemon(kHit).AwaitEnd(), 128 + SIGABRT);
    EXPECT_THAT(mesh_.daemon(kHit).Log(), HasSubstr("a GPU fails: UCX says cuMemcpyAsync"));
  }

  DaemonMesh mesh_{2,
                   {.config = "gpu_snapshots: GPU_SNAPSHOTS_ANY_NETWORK",
                    .environment = GpuWith("cuMemcpyAsync:500=719")}};
  GossipRun beside_{&mesh_, EndlessRun("beside", false)};
  std::unique_ptr<GossipRun> on_gpu_;
};

TEST_F(GpuFailureTest, AllRunsGoOnWhenTheDaemonIsBack) {
  TrainUntilTheGpuFails();
  mesh_.SetEnvironment(GpuWith(""));
  mesh_.Restart(kHit);
  for (GossipRun* run : {&beside_, on_gpu_.get()}) {
    ASSERT_TRUE(AwaitActive(*run));
    for (int k = 0; k < 2; ++k) EXPECT_TRUE(run->AwaitRounds(10, {k}));
  }
  EXPECT_THAT(on_gpu_->Stats(kHit).snapshot_memory(), HasSubstr("GPU-"));
  EXPECT_EQ(on_gpu_->Stats(0).snapshot_memory(), "host memory");
  EXPECT_EQ(mesh_.Links(kHit).snapshots_size(), 2);
  ExpectStartWeights(&beside_);
  ExpectStartWeights(on_gpu_.get());
}

// Then the daemon does not use it any more, so it does not fail again.
TEST_F(GpuFailureTest, TheOtherRunsGoOnIfTheGpuStaysBroken) {
  TrainUntilTheGpuFails();
  mesh_.SetEnvironment(GpuWith("cuMemsetD8Async:1=719"));
  mesh_.Restart(kHit);
  ASSERT_TRUE(AwaitActive(beside_));
  for (int k = 0; k < 2; ++k) EXPECT_TRUE(beside_.AwaitRounds(10, {k}));
  EXPECT_THAT(mesh_.daemon(kHit).Log(), HasSubstr("no snapshots on GPU-"));
  EXPECT_EQ(on_gpu_->Stats(kHit).round(), 0u);
  ExpectStartWeights(&beside_);
  ExpectStartWeights(on_gpu_.get());
}

}  // namespace
}  // namespace weightmesh::gpu_failure_test
