// A reader that stops in the middle of a transfer delays a publisher for a limited time only, and a
// counter shows it.
//
// An exchange waits at most publish_wait for a slot, and at most round_deadline for its pulls. In
// lockstep publish_wait is round_deadline, so the limit is two deadlines. After two deadlines a
// link with a hanging transfer is cut, too, which frees the slot or the inbox buffer. A real
// machine may add any time to these waits, so only tests/sim measures them.
#include <gtest/gtest.h>
#include <signal.h>

#include <functional>
#include <string>

#include "tests/process/testing/marks.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::held_up_test {
namespace {

constexpr int kReplicas = 3;

GossipOptions MarkedRun() {
  GossipOptions options;
  options.run_id = "held-up";
  options.replicas = kReplicas;
  options.steps = 0;
  options.marked = true;
  options.alpha = 1;
  options.deadline_ms = 1000;
  return options;
}

uint64_t LinksCut(const DaemonMesh& mesh, int k) {
  uint64_t cut = 0;
  const v1::LinkList links = mesh.Links(k);
  for (const v1::Link& link : links.links()) cut += link.cuts();
  return cut;
}

uint64_t LinksBroken(const DaemonMesh& mesh, int k) {
  uint64_t broken = 0;
  const v1::LinkList links = mesh.Links(k);
  for (const v1::Link& link : links.links()) broken += link.failures();
  return broken;
}

// Both slots of the smallest arena are held by transfers that never end. The publisher skips
// rounds, counts them, and has its slots back after two deadlines.
TEST(HeldUp, APublisherWithoutASlotSkipsAndCountsIt) {
  DaemonMesh mesh(kReplicas,
                  {.config = "membership { sync_interval_ms: 200 }",
                   .config_of = {"transport { faults { seed: 3 stop_send { rate: 0.05 } } }"},
                   .weightmeshd = kWeightmeshdWithFaults});
  GossipOptions options = MarkedRun();
  options.segments = 18;
  options.parameters = 40'000;
  options.slots = 2;
  GossipRun run(&mesh, options);
  EXPECT_TRUE(Await([&] { return run.Stats(0).publishes_skipped() > 0; }));
  EXPECT_TRUE(Await([&] { return LinksCut(mesh, 0) > 0; }));
  EXPECT_TRUE(run.AwaitRounds(5));
  EXPECT_NE(mesh.daemon(0).Log().find("is not published"), std::string::npos)
      << "the log does not say which reader holds the slots";
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_TRUE(k != 0 || result.skipped > 0) << "the trainer is not told of its skips";
    EXPECT_EQ(result.AllPulls(), result.due);
  }
  ExpectWholeSnapshots(run, /*from_scheduled=*/false);
}

// The daemon of replica 1 stops when its 15th segment has begun to come. A segment is far larger
// than the buffers of a socket, so its source cannot finish the transfer. The others train on. Then
// the link ends, by the source's cut or by TCP's timeout. When the daemon continues, none of the
// late bytes are mixed: all marks are whole.
void ExpectToOutliveAStoppedReader(int tcp_timeout_ms, int deadline_ms,
                                   const std::function<bool(const DaemonMesh&)>& has_link_ended) {
  // A long detection target, so that the link ends because of its transfer, and not because the
  // daemon counts as dead.
  const char* config = "membership { sync_interval_ms: 200 detection_target_ms: 60000 }";
  DaemonMesh mesh(kReplicas,
                  {.config = config,
                   .config_of = {"", "transport { paths: \"tcp\" faults {} }"},
                   .environment = {"WEIGHTMESH_FREEZE_AT_TRANSFER=15",
                                   "WEIGHTMESH_TCP_TIMEOUT_MS=" + std::to_string(tcp_timeout_ms)},
                   .weightmeshd = kWeightmeshdWithFaults});
  GossipOptions options = MarkedRun();
  options.segments = 3;
  options.parameters = 6'000'000;
  options.deadline_ms = deadline_ms;
  // Replica 1 must not count as one that stood still.
  options.mode = attach::Mode::kAsync;
  options.staleness_rounds_max = 1024;
  options.step_ms = {50};
  GossipRun run(&mesh, options);
  ASSERT_TRUE(Await([&] { return mesh.daemon(1).child().IsStopped(); }));
  EXPECT_TRUE(run.AwaitRounds(5, {0, 2}));
  EXPECT_TRUE(Await([&] { return has_link_ended(mesh); }));
  mesh.daemon(1).Signal(SIGCONT);
  const uint64_t arrived = CountOf(run.Stats(1), v1::OUTCOME_ARRIVED);
  EXPECT_TRUE(Await([&] { return CountOf(run.Stats(1), v1::OUTCOME_ARRIVED) > arrived + 6; }));
  EXPECT_TRUE(run.AwaitRounds(5));
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.alone, 0u) << "replica " << k;
    EXPECT_EQ(result.AllPulls(), result.due);
    EXPECT_EQ(result.Pulls(Outcome::kCorrupt), 0u) << "replica " << k;
  }
  ExpectWholeSnapshots(run, /*from_scheduled=*/false);
}

// The source cuts the link when its rate no longer explains the wait. On a busy machine that takes
// longer than TCP's usual timeout.
TEST(HeldUp, AReaderThatStopsInTheMiddleIsCutOff) {
  ExpectToOutliveAStoppedReader(/*tcp_timeout_ms=*/600'000, /*deadline_ms=*/1000, [](auto& mesh) {
    const std::string logs = mesh.daemon(0).Log() + mesh.daemon(2).Log();
    return logs.find(mesh.address(1) + " is cut: a transfer over it has hung") != logs.npos &&
           LinksCut(mesh, 0) + LinksCut(mesh, 2) > 0;
  });
}

TEST(HeldUp, TcpMayGiveUpInTheMiddleOfATransfer) {
  ExpectToOutliveAStoppedReader(/*tcp_timeout_ms=*/2000, /*deadline_ms=*/3000, [](auto& mesh) {
    return LinksBroken(mesh, 0) + LinksBroken(mesh, 2) > 0;
  });
}

}  // namespace
}  // namespace weightmesh::held_up_test
