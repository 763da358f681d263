// Trainers that join a run late, or again. They copy the weights of the others and take part from
// then on, and nobody loses a pull.
#include <gtest/gtest.h>
#include <signal.h>

#include <string>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::join_test {
namespace {

constexpr int kReplicas = 3;

class Join : public ::testing::TestWithParam<attach::Mode> {
 protected:
  // Without learning, so all weights stay the same, and a trainer that joins must get them, too.
  GossipOptions EndlessRun(const std::string& run_id) const {
    GossipOptions options;
    options.run_id = run_id;
    options.replicas = kReplicas;
    options.steps = 0;
    options.parameters = 50'000;
    options.mode = GetParam();
    options.learning = 0;
    options.step_ms = {10};
    return options;
  }

  static void ExpectOneModel(GossipRun* run) {
    for (const TrainerResult& result : run->ExpectStartWeights()) {
      EXPECT_EQ(result.alone, 0u);
      EXPECT_GT(result.Pulls(Outcome::kArrived), 0u);
    }
  }
};
INSTANTIATE_TEST_SUITE_P(Modes, Join,
                         ::testing::Values(attach::Mode::kLockstep, attach::Mode::kOverlap),
                         [](const auto& info) {
                           return info.param == attach::Mode::kLockstep ? "lockstep" : "overlap";
                         });

TEST_P(Join, AKilledTrainerComesBackUnderItsName) {
  DaemonMesh mesh(kReplicas);
  GossipRun run(&mesh, EndlessRun("comes-back"));
  ASSERT_TRUE(run.AwaitRounds(10));
  run.trainer(1).Signal(SIGKILL);
  ASSERT_TRUE(run.AwaitState(1, v1::REPLICA_STATE_DEAD));
  ASSERT_TRUE(Await([&] { return mesh.ViewSize(0, "comes-back") == kReplicas - 1; }));
  ASSERT_TRUE(run.AwaitRounds(20, {0}));

  run.Join(1);
  ASSERT_TRUE(run.AwaitState(1, v1::REPLICA_STATE_ACTIVE));
  for (int k = 0; k < kReplicas; ++k) {
    EXPECT_TRUE(Await([&] { return mesh.ViewSize(k, "comes-back") == kReplicas; }));
    EXPECT_TRUE(run.AwaitRounds(20, {k})) << "replica " << k;
  }
  ExpectOneModel(&run);
}

TEST_P(Join, OneMoreTrainerJoins) {
  DaemonMesh mesh(kReplicas + 1);
  GossipRun run(&mesh, EndlessRun("one-more"));
  ASSERT_TRUE(run.AwaitRounds(10));
  run.Join(kReplicas);
  ASSERT_TRUE(Await([&] { return mesh.ViewSize(0, "one-more") == kReplicas + 1; }));
  for (int k = 0; k <= kReplicas; ++k) EXPECT_TRUE(run.AwaitRounds(20, {k})) << "replica " << k;
  ExpectOneModel(&run);
}

TEST_P(Join, TheTrainerOfARestartedDaemonComesBack) {
  DaemonMesh mesh(kReplicas);
  GossipRun run(&mesh, EndlessRun("restarted"));
  ASSERT_TRUE(run.AwaitRounds(10));
  mesh.Kill(1);
  run.trainer(1).HangUp();
  EXPECT_EQ(run.Result(1).exit_code, 0) << "alone, it trains on and ends in order";
  mesh.Restart(1);
  run.Join(1);  // even if the daemon has not heard of the run yet
  ASSERT_TRUE(run.AwaitState(1, v1::REPLICA_STATE_ACTIVE));
  EXPECT_TRUE(run.AwaitRounds(20));
  ExpectOneModel(&run);
}

}  // namespace
}  // namespace weightmesh::join_test
