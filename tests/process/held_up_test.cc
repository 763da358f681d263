// A reader that stops in the middle of a transfer delays a publisher for a limited time only, and a
// counter shows it.
//
// An exchange waits at most publish_wait for a slot, and at most round_deadline for its pulls. In
// lockstep publish_wait is round_deadline, so the limit is two deadlines. After two deadlines a
// link with a hanging transfer is cut, too, which frees the slot or the inbox buffer.
#include <gtest/gtest.h>
#include <signal.h>

#include <string>

#include "tests/process/testing/marks.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh {
namespace {

constexpr int kReplicas = 3;
constexpr uint64_t kDeadlineMs = 1000;
constexpr absl::Duration kLimit = absl::Seconds(100);
// Two deadlines, doubled because the machine may be busy.
constexpr double kWaitSecondsMax = 2 * kDeadlineMs / 1000.0 * 2;
// A link may become 32 times slower before it counts as hung: here 16 MB, on a busy machine.
constexpr absl::Duration kPatienceMax = absl::Seconds(12);

GossipOptions MarkedRun() {
  GossipOptions options;
  options.run_id = "held-up";
  options.replicas = kReplicas;
  options.steps = 0;
  options.marked = true;
  options.alpha = 1;
  options.deadline_ms = kDeadlineMs;
  return options;
}

uint64_t LinksCut(const DaemonMesh& mesh, int k) {
  uint64_t cut = 0;
  const v1::LinkList links = mesh.Links(k);
  for (const v1::Link& link : links.links()) cut += link.cuts();
  return cut;
}

// Returns when daemon k has received more, or after a second.
void AwaitBytes(const DaemonMesh& mesh, int k) {
  const auto received = [&] {
    uint64_t bytes = 0;
    const v1::LinkList links = mesh.Links(k);
    for (const v1::Link& link : links.links()) bytes += link.bytes_received();
    return bytes;
  };
  const uint64_t before = received();
  DaemonMesh::Await([&] { return received() > before; }, absl::Seconds(1));
}

bool AwaitRounds(const GossipRun& run, int k, uint64_t more) {
  const uint64_t round = run.Stats(k).round() + more;
  return DaemonMesh::Await([&] { return run.Stats(k).round() >= round; }, kLimit);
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
  // A claim lasts as long as a trainer waits for its slot. With steps that take no time, both end
  // at once, and chance decides whether the others skip a round, too.
  options.step_ms = {20};
  GossipRun run(&mesh, options);
  EXPECT_TRUE(DaemonMesh::Await([&] { return run.Stats(0).publishes_skipped() > 0; }, kLimit));
  EXPECT_TRUE(DaemonMesh::Await([&] { return LinksCut(mesh, 0) > 0; }, kLimit));
  for (int k = 0; k < kReplicas; ++k) EXPECT_TRUE(AwaitRounds(run, k, 5)) << "replica " << k;
  EXPECT_NE(mesh.DaemonLog(0).find("is not published"), std::string::npos)
      << "the log does not say which reader holds the slots";
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k, kLimit);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.skipped > 0, k == 0) << "replica " << k;
    EXPECT_EQ(result.AllPulls(), result.due);
    EXPECT_LE(result.wait_seconds_max, kWaitSecondsMax) << "replica " << k;
  }
  ExpectWholeSnapshots(run, /*from_scheduled=*/false);
}

// The segments are far larger than the buffers of a socket, so a daemon that is stopped while it
// reads one stops the transfer in the middle. The others train on, and cut the link when its rate
// no longer explains the wait. When the daemon continues, none of the late bytes are mixed: all
// marks are whole.
TEST(HeldUp, AReaderThatStopsInTheMiddleDelaysNobodyForLong) {
  // A long detection target, so that the link is cut because of its transfer, and not because the
  // daemon counts as dead.
  const char* config = "membership { sync_interval_ms: 200 detection_target_ms: 60000 }";
  DaemonMesh mesh(kReplicas, {.config = config, .config_of = {}});
  GossipOptions options = MarkedRun();
  options.segments = 3;
  options.parameters = 6'000'000;
  // If the stop hits no transfer, replica 1 must not count as one that stood still.
  options.mode = attach::Mode::kAsync;
  options.staleness_rounds_max = 1024;
  GossipRun run(&mesh, options);
  for (int k = 0; k < kReplicas; ++k) ASSERT_TRUE(AwaitRounds(run, k, 5)) << "replica " << k;

  // Repeat until the stop has hit a transfer.
  uint64_t cut = 0;
  for (int tries = 0; tries < 32 && cut == 0; ++tries) {
    // A daemon that has just continued reads nothing yet. So stop it while its bytes are counted.
    for (int k = 0; k < 8; ++k) AwaitBytes(mesh, 1);
    mesh.daemon(1).Signal(SIGSTOP);
    for (int k : {0, 2}) EXPECT_TRUE(AwaitRounds(run, k, 5)) << "replica " << k;
    DaemonMesh::Await(
        [&] {
          cut = LinksCut(mesh, 0) + LinksCut(mesh, 2);
          return cut > 0;
        },
        kPatienceMax);
    mesh.daemon(1).Signal(SIGCONT);
    for (int k = 0; k < kReplicas; ++k) EXPECT_TRUE(AwaitRounds(run, k, 5)) << "replica " << k;
  }
  EXPECT_GT(cut, 0u) << "no transfer was cut off: none was stopped in the middle";
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k, kLimit);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.alone, 0u) << "replica " << k;
    EXPECT_EQ(result.AllPulls(), result.due);
    EXPECT_EQ(result.Pulls(Outcome::kCorrupt), 0u) << "replica " << k;
    if (k == 1) continue;
    EXPECT_LE(result.wait_seconds_max, kWaitSecondsMax) << "replica " << k;
  }
  ExpectWholeSnapshots(run, /*from_scheduled=*/false);
}

}  // namespace
}  // namespace weightmesh
