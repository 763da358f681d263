// Draining real daemons, by weightmeshctl and by SIGTERM.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <string>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::draining_test {
namespace {

constexpr int kReplicas = 3;
constexpr int kLeaver = 1;

class Draining : public ::testing::TestWithParam<attach::Mode> {
 protected:
  GossipOptions EndlessRun() const {
    GossipOptions options;
    options.run_id = "emptied";
    options.replicas = kReplicas;
    options.steps = 0;
    options.parameters = 50'000;
    options.mode = GetParam();
    options.step_ms = {10};
    return options;
  }
  static void ExpectItEndedWell(const TrainerResult& result) {
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.AllPulls(), result.due) << result.DescribePulls();
  }
  // In lockstep every pull must have arrived so far. Call this while all train: when they stop, the
  // last one may train a round in which the others have left already.
  void ExpectNothingLost(const v1::ReplicaStats& stats) const {
    if (GetParam() != attach::Mode::kLockstep) return;
    for (const v1::OutcomeCount& pulls : stats.pulls()) {
      if (pulls.outcome() == v1::OUTCOME_ARRIVED) continue;
      EXPECT_EQ(pulls.count(), 0u) << v1::Outcome_Name(pulls.outcome());
    }
  }
  // Expects that the drained replica has left, and that the others train on and lose nothing.
  void ExpectTheOthersTrainOn(GossipRun* run) const {
    const TrainerResult left = run->Result(kLeaver);
    EXPECT_TRUE(left.drained);
    ExpectItEndedWell(left);
    if (GetParam() == attach::Mode::kLockstep) {
      EXPECT_EQ(left.Pulls(Outcome::kArrived), left.due) << left.DescribePulls();
    }
    for (int k : {0, 2}) {
      EXPECT_TRUE(run->AwaitRounds(20, {k}));
      ExpectNothingLost(run->Stats(k));
    }
    run->Stop();
    for (int k : {0, 2}) {
      const TrainerResult result = run->Result(k);
      EXPECT_FALSE(result.drained);
      ExpectItEndedWell(result);
    }
  }
};
INSTANTIATE_TEST_SUITE_P(Modes, Draining,
                         ::testing::Values(attach::Mode::kLockstep, attach::Mode::kOverlap),
                         [](const auto& info) {
                           return info.param == attach::Mode::kLockstep ? "lockstep" : "overlap";
                         });

TEST_P(Draining, WeightmeshctlDrainsADaemonAndWaits) {
  DaemonMesh mesh(kReplicas, {.config = "drain_deadline_ms: 60000"});
  GossipRun run(&mesh, EndlessRun());
  ASSERT_TRUE(run.AwaitRounds(10));
  Child ctl({kWeightmeshctl, "--daemon=" + mesh.address(kLeaver), "drain"},
            mesh.Folder() + "/ctl.log");
  std::string said;
  for (char c = ctl.Hear(); c != 0; c = ctl.Hear()) said += c;
  EXPECT_EQ(ctl.Wait(), 0);
  EXPECT_THAT(said, ::testing::HasSubstr("leaves: it takes no part from round "));
  EXPECT_THAT(said, ::testing::HasSubstr(" has left\ndrained: 1 replica; "));
  ExpectTheOthersTrainOn(&run);
  Child events({kWeightmeshctl, "--daemon=" + mesh.address(kLeaver), "events"},
               mesh.Folder() + "/ctl.log");
  std::string told;
  for (char c = events.Hear(); c != 0; c = events.Hear()) told += c;
  EXPECT_EQ(events.Wait(), 0);
  const size_t started = told.find("run emptied starts with 3 replicas");
  const size_t leaves = told.find("leaves: it takes no part from round ");
  EXPECT_NE(started, std::string::npos) << told;
  EXPECT_NE(leaves, std::string::npos) << told;
  EXPECT_LT(started, leaves) << "in order";
}

TEST_P(Draining, ADaemonThatEndsLetsItsReplicasLeaveFirst) {
  DaemonMesh mesh(kReplicas, {.config = "drain_deadline_ms: 60000"});
  GossipRun run(&mesh, EndlessRun());
  ASSERT_TRUE(run.AwaitRounds(10));
  EXPECT_EQ(mesh.Kill(kLeaver, SIGTERM), 0);
  ExpectTheOthersTrainOn(&run);
  for (int k : {0, 2}) {
    EXPECT_THAT(mesh.daemon(k).Log(), ::testing::HasSubstr(" has left the mesh"));
    EXPECT_THAT(mesh.daemon(k).Log(), ::testing::Not(::testing::HasSubstr(" is dead")));
    EXPECT_THAT(mesh.daemon(k).Log(), ::testing::Not(::testing::HasSubstr(" is silent")));
  }
}

TEST_P(Draining, AnotherSignalEndsTheDaemonAtOnce) {
  DaemonMeshOptions options;
  options.config = "drain_deadline_ms: 3600000\n";
  DaemonMesh mesh(kReplicas, options);
  GossipRun run(&mesh, EndlessRun());
  ASSERT_TRUE(run.AwaitRounds(10));
  run.trainer(kLeaver).Signal(SIGSTOP);
  mesh.daemon(kLeaver).Signal(SIGTERM);
  ASSERT_TRUE(mesh.daemon(kLeaver).AwaitLog("another signal ends the daemon at once"));
  EXPECT_EQ(mesh.daemon(kLeaver).child().Wait(absl::Seconds(1)), -1) << "it waits for its trainer";
  EXPECT_EQ(mesh.Kill(kLeaver, SIGTERM), 0);
  run.trainer(kLeaver).Signal(SIGCONT);
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) EXPECT_EQ(run.Result(k).exit_code, 0);
}

}  // namespace
}  // namespace weightmesh::draining_test
