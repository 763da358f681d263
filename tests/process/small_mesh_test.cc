// Small cases that users meet first: one replica, two replicas, several on one daemon, several
// runs, and an attach that comes too late.
#include <gtest/gtest.h>

#include <string>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"
#include "weightmesh/weightmesh.h"

namespace weightmesh::small_mesh_test {
namespace {

GossipOptions SmallRun(const std::string& run_id, int replicas) {
  GossipOptions options;
  options.run_id = run_id;
  options.replicas = replicas;
  options.parameters = 40'000;
  return options;
}

void ExpectReference(GossipRun* run) {
  const std::vector<std::vector<float>> expected = ReferenceWeights(run->options());
  for (int k = 0; k < run->options().replicas; ++k) {
    const TrainerResult result = run->Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.weights, expected[k]) << "replica " << k;
  }
}

TEST(SmallMesh, OneReplicaTrainsByItself) {
  DaemonMesh mesh(1);
  GossipOptions options = SmallRun("one", 1);
  options.segments = 1;
  GossipRun run(&mesh, options);
  const TrainerResult result = run.Result(0);
  EXPECT_EQ(result.exit_code, 0);
  EXPECT_EQ(result.alone, 0u);
  EXPECT_EQ(run.Stats(0).rounds_published(), options.steps);
  EXPECT_EQ(PullsOf(run.Stats(0)), 0u);
}

TEST(SmallMesh, TwoReplicasOnTwoDaemons) {
  DaemonMesh mesh(2);
  GossipRun run(&mesh, SmallRun("two", 2));
  ExpectReference(&run);
}

// Two runs with different schedules at once, each with five replicas on two daemons. So some pulls
// are copies within a daemon, and others cross the network.
TEST(SmallMesh, SeveralReplicasAndRunsOnADaemon) {
  DaemonMesh mesh(2);
  GossipOptions other = SmallRun("second", 5);
  other.schedule = attach::ScheduleKind::kDerangement;
  other.wire = WireFormat::kBf16;
  GossipRun first_run(&mesh, SmallRun("first", 5));
  GossipRun second_run(&mesh, other);
  ExpectReference(&first_run);
  ExpectReference(&second_run);
  EXPECT_EQ(mesh.Stats(0, "").replicas_size(), 6);
}

TEST(SmallMesh, AnAttachAfterTheStartIsRefusedWithTheReason) {
  DaemonMesh mesh(1);
  GossipOptions options = SmallRun("founded", 2);
  options.steps = 0;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(1));
  Child late({kGossipTrainer, "--socket=" + mesh.socket(0), "--run-id=founded", "--name=late",
              "--replicas=2", "--segments=18", "--schedule=1", "--wire=1", "--mode=1", "--seed=7",
              "--deadline-ms=60000", "--parameters=40000", "--result=" + mesh.Folder() + "/late"},
             mesh.Folder() + "/late.log");
  EXPECT_EQ(late.Wait(), 10 + WEIGHTMESH_REFUSED);
  EXPECT_NE(mesh.Logs().find("run founded has started"), std::string::npos);
  run.Stop();
  for (int k = 0; k < 2; ++k) EXPECT_EQ(run.Result(k).exit_code, 0);
}

TEST(SmallMesh, AModelThatDiffersIsRefusedNamingTheTensor) {
  DaemonMesh mesh(1);
  GossipOptions options = SmallRun("other-model", 1);
  options.steps = 0;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(1));
  Child other({kGossipTrainer, "--socket=" + mesh.socket(0), "--run-id=other-model", "--name=other",
               "--replicas=1", "--segments=18", "--schedule=1", "--wire=1", "--mode=1", "--seed=7",
               "--deadline-ms=60000", "--parameters=40001", "--result=" + mesh.Folder() + "/other"},
              mesh.Folder() + "/other.log");
  EXPECT_EQ(other.Wait(), 10 + WEIGHTMESH_REFUSED);
  EXPECT_NE(mesh.Logs().find("'tensor3' [38988] here"), std::string::npos);
  run.Stop();
  EXPECT_EQ(run.Result(0).exit_code, 0);
}

}  // namespace
}  // namespace weightmesh::small_mesh_test
