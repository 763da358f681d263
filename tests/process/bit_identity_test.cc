// Real daemons and trainers end with exactly the bits that the reference computes, in every
// schedule, wire format and mode. So no segment was lost, torn, mixed twice or mixed in another
// order.
//
// WEIGHTMESH_BIT_IDENTITY_REPEATS (default 1) sets how often the lockstep runs are repeated on one
// set of daemons.
#include <gtest/gtest.h>

#include <cmath>
#include <cstring>
#include <string>

#include "daemon/core/messages/run_config.h"
#include "tests/process/testing/gossip_model.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/environment.h"

namespace weightmesh::bit_identity_test {
namespace {

constexpr int kReplicas = 8;

class BitIdentity : public ::testing::Test {
 protected:
  // Expects that every pull arrived from the source that the schedule names, and that every
  // parameter equals the reference.
  void ExpectReference(GossipRun* run) const {
    const std::vector<std::vector<float>> expected = ReferenceWeights(run->options());
    for (int k = 0; k < run->options().replicas; ++k) {
      const TrainerResult result = run->Result(k);
      ASSERT_EQ(result.exit_code, 0) << "trainer " << k;
      EXPECT_EQ(result.Pulls(Outcome::kArrived),
                run->options().steps * run->options().segments * run->options().peers)
          << result.DescribePulls() << " of replica " << k;
      EXPECT_EQ(result.skipped, 0u);
      EXPECT_EQ(run->Stats(k).redirects(), 0u) << "replica " << k;
      ASSERT_EQ(result.weights.size(), expected[k].size());
      size_t different = 0;
      for (size_t p = 0; p < expected[k].size(); ++p) {
        different += std::memcmp(&expected[k][p], &result.weights[p], sizeof(float)) != 0;
      }
      EXPECT_EQ(different, 0u) << "parameters of replica " << k << " differ from the reference";
    }
    EXPECT_EQ(mesh_.FramesRefused(), 0u);
  }

  DaemonMesh mesh_{kReplicas};
};

std::string Describe(const GossipOptions& options) {
  return std::string(ModeName(options.mode)) + "-" + ScheduleName(options.schedule) + "-" +
         WireName(options.wire);
}

TEST_F(BitIdentity, LockstepWithStallingTrainers) {
  const auto repeats = static_cast<int>(FromEnvironment("WEIGHTMESH_BIT_IDENTITY_REPEATS", 1));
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
        options.steps = 10;
        options.stall_ms = 50;
        options.seed = 100 + repeat;
        options.update_seed = 200 + repeat;
        options.run_id = Describe(options) + "-" + std::to_string(repeat);
        SCOPED_TRACE(options.run_id);
        GossipRun run(&mesh_, options);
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
    options.steps = 10;
    options.run_id = Describe(options);
    SCOPED_TRACE(options.run_id);
    GossipRun run(&mesh_, options);
    for (uint64_t step = 1; step <= options.steps; ++step) {
      ASSERT_TRUE(run.StepTogether(step)) << "step " << step;
    }
    run.Stop();
    ExpectReference(&run);
  }
}

// Replicas on GPUs and on CPUs in one run have the same bits. A build without kernels for GPUs has
// all replicas on CPUs.
TEST_F(BitIdentity, HalfOfTheReplicasOnGpus) {
  for (const auto wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    GossipOptions options;
    options.wire = wire;
    options.on_gpu_every = *kGpuDouble == '\0' ? 0 : 2;
    options.steps = 6;
    options.run_id = Describe(options) + "-on-gpus";
    SCOPED_TRACE(options.run_id);
    GossipRun run(&mesh_, options);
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
    GossipRun run(&mesh_, options);
    ExpectReference(&run);
  }
}

// Real runs have the bits of the reference, so they keep the mean of the replicas if it does.
//
// Each snapshot is added by one reader and subtracted by its own replica, whatever the wire format
// does to it. Only the rounding of fp32 remains, three times in a round. Weights stay below 4, so
// ulp <= 2^-22, and after R rounds the mean of n replicas has an error with the standard deviation
// ulp·sqrt(R/(4·n)). The test allows eight of them. One lost pull would change a mean by 1e-3.
TEST(Reference, KeepsTheMeanOfAllReplicas) {
  GossipOptions options;
  options.replicas = 4;
  options.segments = 4;
  options.parameters = 256;
  options.own_start = true;
  options.steps = 3000;
  const double error_max = 8 * 0x1p-22 * std::sqrt(options.steps / (4.0 * options.replicas));
  const std::vector<std::vector<float>> start = StartWeights(options);
  std::vector<double> sums(options.parameters);
  for (int k = 0; k < options.replicas; ++k) {
    for (uint64_t p = 0; p < options.parameters; ++p) {
      sums[p] += start[k][p];
      for (uint64_t step = 1; step <= options.steps; ++step) {
        sums[p] += Update(options.update_seed, k, step, p);
      }
    }
  }
  for (const auto mode : {attach::Mode::kLockstep, attach::Mode::kOverlap}) {
    for (const auto wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
      options.mode = mode;
      options.wire = wire;
      const std::vector<std::vector<float>> end = ReferenceWeights(options);
      for (uint64_t p = 0; p < options.parameters; ++p) {
        double error = sums[p];
        for (const std::vector<float>& weights : end) error -= weights[p];
        ASSERT_LE(std::abs(error) / options.replicas, error_max) << Describe(options);
      }
    }
  }
}

}  // namespace
}  // namespace weightmesh::bit_identity_test
