// Tests that in the gossip modes overlap and async a trainer does not wait for a stalled peer, and
// that the stalled one gets all its data when it goes on. Two real daemons and trainers take their
// steps on the test's command. tests/sim measures how much arrives at different speeds.
//
// In each *round* a trainer publishes a *snapshot* of its weights, and *pulls* the peer's in
// slices, the *segments*. A pull is *late* if it does not arrive in time for its round.
#include <gtest/gtest.h>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::slow_trainer_test {
namespace {

constexpr int kFast = 0;
constexpr int kSlow = 1;
constexpr uint64_t kSegments = 4;
constexpr uint64_t kLead = 5;  // rounds that the fast trainer takes alone

class SlowTrainer : public ::testing::Test {
 protected:
  static GossipOptions Paced(attach::Mode mode) {
    GossipOptions options;
    options.run_id = "one-slow";
    options.mode = mode;
    options.staleness_rounds_max = mode == attach::Mode::kAsync ? 8 : 0;
    options.replicas = 2;
    options.segments = kSegments;
    options.parameters = 20'000;
    options.paced = true;
    options.delays = true;
    return options;
  }

  // Lets the slow trainer take its second step, which must jump to the fast one's round.
  void CatchUp(GossipRun* run) const {
    ASSERT_TRUE(Await([&] {
      const v1::Topology topology = mesh_.Topology(kSlow, "one-slow");
      for (const v1::Replica& replica : topology.replicas()) {
        if (replica.info().published_round() == 1 + kLead) return true;
      }
      return false;
    }));
    ASSERT_TRUE(run->Step({kSlow}));
    ASSERT_TRUE(run->AwaitLanded(kSlow, 2));
    EXPECT_EQ(run->Stats(kSlow).round(), 1 + kLead);
  }

  static void ExpectArrived(GossipRun* run, int k, uint64_t arrived_rounds, uint64_t late_rounds) {
    EXPECT_EQ(run->Stats(k).redirects(), 0u);
    EXPECT_EQ(run->Stats(k).publishes_skipped(), 0u);
    const TrainerResult result = run->Result(k);
    SCOPED_TRACE(ReplicaName(k) + ": " + result.DescribePulls());
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.due, (arrived_rounds + late_rounds) * kSegments);
    EXPECT_EQ(result.Pulls(Outcome::kArrived), arrived_rounds * kSegments);
    EXPECT_EQ(result.Pulls(Outcome::kLate), late_rounds * kSegments);
  }

  DaemonMesh mesh_{2};
};

// The slow trainer publishes only the rounds 1 and 1 + kLead.
TEST_F(SlowTrainer, InOverlapOnlyTheRoundsThatItLeavesOutAreLate) {
  GossipRun run(&mesh_, Paced(attach::Mode::kOverlap));
  ASSERT_TRUE(run.StepTogether(1));
  // Steps are so short here that a round may take several.
  ASSERT_TRUE(Await([&] { return run.Step({kFast}) && run.Delays(kFast).back().round == kLead; }));
  ASSERT_NO_FATAL_FAILURE(CatchUp(&run));
  ASSERT_TRUE(run.AwaitLanded(kFast, 2));
  EXPECT_TRUE(Await([&] { return run.Stats(kSlow).segments_read() == 2 * kSegments; }));
  run.Stop();
  ExpectArrived(&run, kFast, 2, kLead - 1);
  ExpectArrived(&run, kSlow, 2, 0);
}

TEST_F(SlowTrainer, InAsyncItsLastSnapshotServesEveryRound) {
  GossipRun run(&mesh_, Paced(attach::Mode::kAsync));
  ASSERT_TRUE(run.StepTogether(1));
  for (uint64_t round = 2; round <= 1 + kLead; ++round) {
    ASSERT_TRUE(run.Step({kFast}));
    ASSERT_TRUE(run.AwaitLanded(kFast, round));
  }
  ASSERT_NO_FATAL_FAILURE(CatchUp(&run));
  run.Stop();
  ExpectArrived(&run, kFast, 1 + kLead, 0);
  ExpectArrived(&run, kSlow, 2, 0);
  // In the fast trainer's rounds, the peer's snapshot is 0, 1, … and at last kLead rounds old.
  const v1::Histogram staleness = run.Stats(kFast).staleness();
  EXPECT_EQ(staleness.count(), (1 + kLead) * kSegments);
  EXPECT_EQ(staleness.sum(), kLead * (kLead + 1) / 2 * kSegments);
}

}  // namespace
}  // namespace weightmesh::slow_trainer_test
