// weightmesh_consensus with real processes. The replicas end their training at different times,
// exchange until they agree, and stop together, even if some leave or join meanwhile.
#include <gtest/gtest.h>
#include <signal.h>

#include <algorithm>
#include <set>
#include <string>
#include <vector>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::consensus_test {
namespace {

constexpr int kReplicas = 5;
constexpr double kEpsilon = 1e-5;

class Consensus : public ::testing::TestWithParam<attach::Mode> {
 protected:
  GossipOptions EndlessRun() const {
    GossipOptions options;
    options.run_id = "agree";
    options.replicas = kReplicas;
    options.steps = 0;
    options.parameters = 20'000;
    options.mode = GetParam();
    options.staleness_rounds_max = GetParam() == attach::Mode::kAsync ? 8 : 0;
    options.own_start = true;
    options.step_ms = {20};
    options.consensus = kEpsilon;
    return options;
  }
  // The consensus distance (1/n)·Σ‖xᵢ − x̄‖².
  static double Distance(const std::vector<std::vector<float>>& weights) {
    double sum = 0;
    for (size_t k = 0; k < weights[0].size(); ++k) {
      double mean = 0;
      for (const auto& one : weights) mean += one[k] / static_cast<double>(weights.size());
      for (const auto& one : weights) sum += (one[k] - mean) * (one[k] - mean);
    }
    return sum / static_cast<double>(weights.size());
  }
  // Expects that all `replicas` have agreed and hold the same model.
  void ExpectAgreement(GossipRun* run, const std::vector<int>& replicas, bool undisturbed) const {
    std::vector<std::vector<float>> weights;
    std::set<uint64_t> last_rounds;
    for (int k : replicas) {
      const TrainerResult result = run->Result(k);
      ASSERT_EQ(result.exit_code, 0) << "replica " << k;
      EXPECT_TRUE(result.agreed) << "replica " << k << " after " << result.agreement_rounds
                                 << " rounds: " << result.consensus_distance;
      EXPECT_LE(result.consensus_distance, kEpsilon);
      EXPECT_GT(result.agreement_rounds, 0u);
      const bool lockstep = GetParam() == attach::Mode::kLockstep;
      if (undisturbed && lockstep) {
        EXPECT_EQ(result.late, 0u) << "replica " << k;
      }
      last_rounds.insert(result.last_round);
      ASSERT_FALSE(result.weights.empty());
      weights.push_back(result.weights);
    }
    if (GetParam() == attach::Mode::kLockstep) {
      EXPECT_EQ(last_rounds.size(), 1u);
    }
    EXPECT_LE(Distance(weights), kEpsilon);
  }

  DaemonMesh mesh_{kReplicas};
};
INSTANTIATE_TEST_SUITE_P(Modes, Consensus,
                         ::testing::Values(attach::Mode::kLockstep, attach::Mode::kOverlap,
                                           attach::Mode::kAsync),
                         [](const auto& info) {
                           if (info.param == attach::Mode::kLockstep) return "lockstep";
                           return info.param == attach::Mode::kOverlap ? "overlap" : "async";
                         });

TEST_P(Consensus, AllStopTogetherAlthoughTheirTrainingEndsAtDifferentTimes) {
  GossipRun run(&mesh_, EndlessRun());
  for (int k = 0; k < kReplicas; ++k) {
    ASSERT_TRUE(run.AwaitRounds(5, {k}));
    run.trainer(k).HangUp();  // the others train on for a while
  }
  ExpectAgreement(&run, {0, 1, 2, 3, 4}, /*undisturbed=*/true);
}

TEST_P(Consensus, AReplicaWithoutOthersAgreesAtOnce) {
  GossipOptions options = EndlessRun();
  options.replicas = 1;
  GossipRun run(&mesh_, options);
  ASSERT_TRUE(run.AwaitRounds(5, {0}));
  run.trainer(0).HangUp();
  const TrainerResult result = run.Result(0);
  EXPECT_EQ(result.exit_code, 0);
  EXPECT_TRUE(result.agreed);
  EXPECT_EQ(result.consensus_distance, 0);
}

TEST_P(Consensus, ReplicasMayLeaveAndJoinMeanwhile) {
  GossipRun run(&mesh_, EndlessRun());
  ASSERT_TRUE(run.AwaitRounds(5));
  for (int k = 0; k < 3; ++k) run.trainer(k).HangUp();
  run.trainer(4).Signal(SIGKILL);
  run.trainer(4).Wait();
  run.Join(5);
  ASSERT_TRUE(run.AwaitRounds(5, {5}));
  run.trainer(5).HangUp();
  run.trainer(3).HangUp();
  ExpectAgreement(&run, {0, 1, 2, 3, 5}, /*undisturbed=*/false);
  EXPECT_EQ(run.Result(5).blob.substr(0, 5), "step-") << "who joins is given a blob";
}

TEST_P(Consensus, AReplicaGivesUpIfTheOthersDoNotAgreeInTime) {
  GossipOptions options = EndlessRun();
  options.consensus_timeout_ms = 1000;
  GossipRun run(&mesh_, options);
  ASSERT_TRUE(run.AwaitRounds(5));
  run.trainer(0).HangUp();
  const TrainerResult result = run.Result(0);
  EXPECT_EQ(result.exit_code, 0);
  EXPECT_FALSE(result.agreed);
  EXPECT_GT(result.agreement_rounds, 0u);
  for (int k = 1; k < kReplicas; ++k) EXPECT_TRUE(run.AwaitRounds(5, {k})) << "replica " << k;
  run.Stop();
  for (int k = 1; k < kReplicas; ++k) EXPECT_EQ(run.Result(k).exit_code, 0);
}

// With two replicas, the differences of their snapshots would only change the sign for ever.
TEST(ConsensusInInt8, ReplicasAgreeExactlyAndMayJoin) {
  constexpr int kPair = 2;
  DaemonMesh mesh(kPair);
  GossipOptions options;
  options.run_id = "agree-in-int8";
  options.replicas = kPair;
  options.steps = 0;
  options.parameters = 20'000;
  options.wire = WireFormat::kInt8;
  options.own_start = true;
  options.step_ms = {10};
  options.consensus = kEpsilon;
  options.on_gpu_every = *kGpuDouble == '\0' ? 0 : 2;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(5));
  run.trainer(1).Signal(SIGKILL);
  run.trainer(1).Wait();
  run.Join(1);
  ASSERT_TRUE(run.AwaitRounds(5, {1}));
  for (int k = 0; k < kPair; ++k) run.trainer(k).HangUp();
  const TrainerResult one = run.Result(0);
  const TrainerResult other = run.Result(1);
  EXPECT_TRUE(one.agreed) << one.agreement_rounds << " rounds: " << one.consensus_distance;
  EXPECT_TRUE(other.agreed) << other.agreement_rounds << " rounds: " << other.consensus_distance;
  ASSERT_EQ(one.weights.size(), other.weights.size());
  for (size_t k = 0; k < one.weights.size(); ++k) {
    ASSERT_NEAR(one.weights[k], other.weights[k], 1e-6) << k;
  }
}

TEST(ConsensusAfterTheSameRound, ReachesTheExactMeanWithEqualBitsInTwiceLog2Rounds) {
  DaemonMesh mesh(4);
  for (const auto& [replicas, rounds] : {std::pair(8, 6u), {12, 8u}}) {
    GossipOptions options;
    options.run_id = "exact-" + std::to_string(replicas);
    options.replicas = replicas;
    options.steps = 2;
    options.parameters = 20'000;
    options.own_start = true;
    options.consensus = 1e-6;
    options.on_gpu_every = *kGpuDouble == '\0' ? 0 : 5;
    GossipRun run(&mesh, options);
    std::vector<double> mean(options.parameters);
    for (const std::vector<float>& trained : ReferenceWeights(options)) {
      for (size_t i = 0; i < mean.size(); ++i) mean[i] += double{trained[i]} / replicas;
    }
    std::vector<float> first;
    for (int k = 0; k < replicas; ++k) {
      const TrainerResult result = run.Result(k);
      if (k == 0) first = result.weights;
      EXPECT_TRUE(result.agreed);
      EXPECT_TRUE(result.weights == first) << "replica " << k << " of " << replicas;
      EXPECT_EQ(result.agreement_rounds, rounds) << "replica " << k << " of " << replicas;
      ASSERT_EQ(result.weights.size(), mean.size());
      for (size_t i = 0; i < mean.size(); ++i) ASSERT_NEAR(result.weights[i], mean[i], 2e-7) << i;
    }
  }
}

}  // namespace
}  // namespace weightmesh::consensus_test
