// Trainers and daemons that are killed. The others pull from somebody else and do not wait for the
// deadline, and the memory of the dead comes back. tests/sim has the length of their waits.
#include <gtest/gtest.h>
#include <signal.h>

#include <filesystem>
#include <string>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::fault_test {
namespace {

constexpr int kReplicas = 4;

// Number of memfds that a process has open. Each arena has two: control and snapshot memory.
int ArenaPartsOf(pid_t pid) {
  int parts = 0;
  std::error_code ignored;
  for (const auto& entry :
       std::filesystem::directory_iterator("/proc/" + std::to_string(pid) + "/fd", ignored)) {
    const std::string target = std::filesystem::read_symlink(entry, ignored).string();
    parts += target.rfind("/memfd:", 0) == 0;
  }
  return parts;
}

GossipOptions EndlessRun(const std::string& run_id) {
  GossipOptions options;
  options.run_id = run_id;
  options.replicas = kReplicas;
  options.steps = 0;
  options.parameters = 50'000;
  options.delays = true;
  options.step_ms.assign(kReplicas, 5);
  return options;
}

// Pulls of replica k that did not arrive.
uint64_t LostPulls(const GossipRun& run, int k) {
  const v1::ReplicaStats stats = run.Stats(k);
  return PullsOf(stats) - CountOf(stats, v1::OUTCOME_ARRIVED);
}

TEST(Fault, ATrainerIsKilled) {
  DaemonMesh mesh(kReplicas);
  GossipRun run(&mesh, EndlessRun("trainer-killed"));
  ASSERT_TRUE(run.AwaitRounds(10));
  ASSERT_EQ(ArenaPartsOf(mesh.daemon(1).pid()), 2);

  run.trainer(1).Signal(SIGKILL);
  EXPECT_TRUE(Await([&] { return ArenaPartsOf(mesh.daemon(1).pid()) == 0; }))
      << "the dead trainer's arena is still there";
  EXPECT_TRUE(run.AwaitState(1, v1::REPLICA_STATE_DEAD));
  const v1::ReplicaStats killed = run.Stats(1);
  EXPECT_EQ(PullsOf(killed), killed.rounds_published() * run.options().segments)
      << "a pull of the dead trainer has no outcome, or two";
  for (int k : {0, 2, 3}) {
    EXPECT_TRUE(Await([&] { return mesh.ViewSize(k, "trainer-killed") == kReplicas - 1; }));
    EXPECT_TRUE(run.AwaitRounds(5, {k})) << "replica " << k;
    EXPECT_GT(run.Stats(k).redirects(), 0u);
  }

  // Every further pull of the three others arrives.
  const uint64_t lost_before = LostPulls(run, 0);
  EXPECT_TRUE(run.AwaitRounds(50, {0}));
  EXPECT_EQ(LostPulls(run, 0), lost_before);
  run.Stop();
  for (int k : {0, 2, 3}) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.alone, 0u);
    EXPECT_EQ(result.AllPulls(), result.due) << result.DescribePulls();
    EXPECT_EQ(result.Pulls(Outcome::kLate), 0u) << "replica " << k << " waited for the deadline";
  }
}

TEST(Fault, ADaemonIsKilled) {
  DaemonMesh mesh(kReplicas);
  GossipRun run(&mesh, EndlessRun("daemon-killed"));
  ASSERT_TRUE(run.AwaitRounds(10));

  mesh.Kill(2);
  EXPECT_TRUE(Await([&] { return run.Delays(2).back().alone != 0; })) << "its trainer is not told";
  for (int k : {0, 1, 3}) {
    EXPECT_TRUE(run.AwaitRounds(50, {k})) << "replica " << k;
    EXPECT_GT(run.Stats(k).redirects(), 0u);
    EXPECT_TRUE(Await([&] { return mesh.Reachable(k) == kReplicas - 1; }));
  }
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.AllPulls(), result.due) << result.DescribePulls();
    EXPECT_EQ(result.Pulls(Outcome::kLate), 0u) << "replica " << k << " waited for the deadline";
    EXPECT_EQ(result.alone > 0, k == 2) << "replica " << k;
  }
}

// After SIGTERM the daemon ends, and its trainer trains on alone.
TEST(Fault, ADaemonIsStopped) {
  DaemonMesh mesh(2);
  GossipOptions options = EndlessRun("daemon-stopped");
  options.replicas = 2;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(5));
  EXPECT_EQ(mesh.Kill(1, SIGTERM), 0);
  EXPECT_TRUE(run.AwaitRounds(20, {0}));
  run.Stop();
  EXPECT_EQ(run.Result(0).exit_code, 0);
  const TrainerResult left_alone = run.Result(1);
  EXPECT_EQ(left_alone.exit_code, 0);
  EXPECT_GT(left_alone.alone, 0u);
}

}  // namespace
}  // namespace weightmesh::fault_test
