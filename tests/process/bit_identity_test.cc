// Real daemons and trainers end with exactly the bits that the reference computes, in every
// schedule, wire format and mode. So no segment was lost, torn, mixed twice or mixed in another
// order.
//
// WEIGHTMESH_BIT_IDENTITY_REPEATS (default 2) sets how often the lockstep runs are repeated on one
// set of daemons.
#include <gtest/gtest.h>

#include <cstdlib>
#include <cstring>
#include <string>
#include <tuple>

#include "daemon/core/messages/run_config.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh {
namespace {

constexpr int kReplicas = 8;
constexpr absl::Duration kRunLimit = absl::Seconds(100);

int Repeats() {
  const char* repeats = std::getenv("WEIGHTMESH_BIT_IDENTITY_REPEATS");
  return repeats == nullptr ? 2 : std::atoi(repeats);
}

class BitIdentity : public testing::Test {
 protected:
  static void SetUpTestSuite() { mesh_ = new DaemonMesh(kReplicas); }
  static void TearDownTestSuite() {
    delete mesh_;
    mesh_ = nullptr;
  }

  // Expects that every pull arrived, and that every parameter equals the reference.
  static void ExpectReference(GossipRun* run) {
    const std::vector<std::vector<float>> expected = ReferenceWeights(run->options());
    for (int k = 0; k < run->options().replicas; ++k) {
      const TrainerResult result = run->Result(k, kRunLimit);
      ASSERT_EQ(result.exit_code, 0) << "trainer " << k;
      EXPECT_EQ(result.Pulls(Outcome::kArrived),
                run->options().steps * run->options().segments * run->options().peers)
          << result.DescribePulls() << " of replica " << k;
      ASSERT_EQ(result.weights.size(), expected[k].size());
      size_t different = 0;
      for (size_t p = 0; p < expected[k].size(); ++p) {
        different += std::memcmp(&expected[k][p], &result.weights[p], sizeof(float)) != 0;
      }
      EXPECT_EQ(different, 0u) << "parameters of replica " << k << " differ from the reference";
    }
  }

  static DaemonMesh* mesh_;
};
DaemonMesh* BitIdentity::mesh_ = nullptr;

std::string Describe(const GossipOptions& options) {
  return std::string(ModeName(options.mode)) + "-" + ScheduleName(options.schedule) + "-" +
         WireName(options.wire);
}

TEST_F(BitIdentity, LockstepWithStallingTrainers) {
  const int repeats = Repeats();
  for (int repeat = 0; repeat < repeats; ++repeat) {
    for (const auto schedule :
         {attach::ScheduleKind::kHashCycle, attach::ScheduleKind::kDerangement,
          attach::ScheduleKind::kExponential}) {
      for (const auto wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
        // The schedule does not know the wire format, so one is enough for the slow reference.
        if (wire == WireFormat::kInt8 && schedule != attach::ScheduleKind::kHashCycle) continue;
        GossipOptions options;
        options.schedule = schedule;
        options.wire = wire;
        options.stall_ms = 50;
        options.seed = 100 + repeat;
        options.update_seed = 200 + repeat;
        options.run_id = Describe(options) + "-" + std::to_string(repeat);
        SCOPED_TRACE(options.run_id);
        GossipRun run(mesh_, options);
        ExpectReference(&run);
        if (HasFailure()) return;
      }
    }
    std::printf("repeat %d of %d: bit-identical\n", repeat + 1, repeats);
    std::fflush(stdout);
  }
}

// In each step the trainers wait until every pull of the round has landed. So no pull is late, and
// no round number is skipped.
TEST_F(BitIdentity, OverlapAtOnePace) {
  for (const auto wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    GossipOptions options;
    options.mode = attach::Mode::kOverlap;
    options.wire = wire;
    options.paced = true;
    options.run_id = Describe(options);
    SCOPED_TRACE(options.run_id);
    GossipRun run(mesh_, options);
    for (uint64_t step = 1; step <= options.steps; ++step) {
      ASSERT_TRUE(run.StepTogether(step, kRunLimit)) << "step " << step;
    }
    run.Stop();
    ExpectReference(&run);
  }
}

// Replicas on GPUs and on CPUs in one run have the same bits.
TEST_F(BitIdentity, HalfOfTheReplicasOnGpus) {
  if (*kGpuDouble == '\0') GTEST_SKIP() << "this build has no kernels for GPUs";
  for (const auto wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    GossipOptions options;
    options.wire = wire;
    options.on_gpu_every = 2;
    options.run_id = Describe(options) + "-on-gpus";
    SCOPED_TRACE(options.run_id);
    GossipRun run(mesh_, options);
    ExpectReference(&run);
  }
}

TEST_F(BitIdentity, SeveralPeers) {
  for (const auto& [peers, wire] : {std::pair(2, WireFormat::kFp32), {4, WireFormat::kInt8}}) {
    GossipOptions options;
    options.peers = peers;
    options.wire = wire;
    options.steps = 6;
    options.parameters = 100'003;
    options.stall_ms = 50;
    options.on_gpu_every = *kGpuDouble == '\0' ? 0 : 4;
    options.run_id = Describe(options) + "-peers";
    SCOPED_TRACE(options.run_id);
    GossipRun run(mesh_, options);
    ExpectReference(&run);
  }
}

}  // namespace
}  // namespace weightmesh
