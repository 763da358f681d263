// A trainer leaves before the start, and another one takes its name while the first socket is still
// open. Late events of the first trainer must not affect its successor.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "daemon/core/node/node_core.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using testing_support::CoreHarness;

constexpr AttachId kFormer{1};
constexpr AttachId kSuccessor{2};

class SupersededTest : public testing::Test {
 protected:
  SupersededTest() { harness_.founding.config.replicas_min = 2; }

  // A trainer attaches as replica 0 and leaves. Then another trainer attaches as replica 0.
  void PassOnTheName() {
    harness_.Step(harness_.AttachEvent(kFormer));
    harness_.Step(LeaveRequested{kFormer});
    EXPECT_EQ(harness_.Only<FinishLeave>().attach, kFormer);
    harness_.Step(harness_.AttachEvent(kSuccessor));
    EXPECT_EQ(harness_.Only<AdmitReplica>().attach, kSuccessor);
  }
  // A sync of node 1: its replica 1 waits, and it knows the replicas `waiting`.
  void Waits(const std::vector<uint32_t>& waiting) {
    harness_.Step(SyncReceived{harness_.MessageOf(1, ReplicaState::kWaiting, waiting, false)});
  }
  std::vector<AttachId> Refused() {
    std::vector<AttachId> refused;
    for (const RefuseAttach& refusal : harness_.All<RefuseAttach>()) {
      refused.push_back(refusal.attach);
    }
    return refused;
  }

  CoreHarness harness_;
};

TEST_F(SupersededTest, TheSocketOfTheFirstTrainerClosesAndTheSuccessorStartsTheRun) {
  PassOnTheName();
  harness_.Step(TrainerGone{kFormer});
  EXPECT_EQ(harness_.Only<FreeArena>().attach, kFormer);
  Waits({0, 1});
  harness_.Step(LinkReady{CoreHarness::NodeOf(1), 101});
  EXPECT_EQ(harness_.Only<StartReplica>().attach, kSuccessor);
}

TEST_F(SupersededTest, TheSocketOfTheFirstTrainerClosesAfterTheStart) {
  PassOnTheName();
  Waits({0, 1});
  harness_.Step(LinkReady{CoreHarness::NodeOf(1), 101});
  EXPECT_EQ(harness_.Only<StartReplica>().attach, kSuccessor);
  harness_.Step(TrainerGone{kFormer});
  EXPECT_EQ(harness_.Only<FreeArena>().attach, kFormer);
  EXPECT_EQ(harness_.core().Runs()[0].live_replicas, 2u);
}

TEST_F(SupersededTest, TheSuccessorLeavesFirst) {
  PassOnTheName();
  harness_.Step(TrainerGone{kSuccessor});
  EXPECT_EQ(harness_.Only<FreeArena>().attach, kSuccessor);
  harness_.Step(TrainerGone{kFormer});
  EXPECT_EQ(harness_.Only<FreeArena>().attach, kFormer);
  EXPECT_TRUE(harness_.core().Topology(harness_.now, "").replicas.empty());
}

TEST_F(SupersededTest, ADrainEndsBoth) {
  PassOnTheName();
  harness_.Step(DrainRequested{absl::Seconds(1)});
  EXPECT_THAT(Refused(), testing::ElementsAre(kFormer, kSuccessor));
  EXPECT_TRUE(harness_.core().Topology(harness_.now, "").replicas.empty());
}

TEST_F(SupersededTest, AnotherRunWithThatNameEndsBoth) {
  PassOnTheName();
  // Node 1 has another founding record for the same run_id. The lower digest wins.
  SyncMessage message = harness_.MessageOf(1, ReplicaState::kWaiting, {1}, false);
  FoundingRecord& theirs = message.runs[0].founding;
  while (!(FoundingDigest(theirs) < FoundingDigest(harness_.founding))) ++theirs.config.seed;
  harness_.Step(SyncReceived{message});
  EXPECT_THAT(Refused(), testing::ElementsAre(kFormer, kSuccessor));
}

// If two live replicas have one name, the one on the lower node_id keeps it. Then both trainers
// here lose the name.
TEST_F(SupersededTest, ALiveReplicaAtAnotherDaemonTakesTheNameFromBoth) {
  harness_.options.self = harness_.InfoOf(5);
  PassOnTheName();
  SyncMessage message = harness_.MessageOf(1, ReplicaState::kWaiting, {0}, false);
  message.runs[0].replicas[0].replica_id = CoreHarness::ReplicaOf(0);
  message.runs[0].replicas[0].name = CoreHarness::NameOf(0);
  harness_.Step(SyncReceived{message});
  EXPECT_THAT(Refused(), testing::ElementsAre(kFormer, kSuccessor));
}

TEST_F(SupersededTest, AReplicaThatHasLeftAnotherDaemonDoesNotTakeTheName) {
  harness_.options.self = harness_.InfoOf(5);
  harness_.Step(harness_.AttachEvent());
  SyncMessage message = harness_.MessageOf(1, ReplicaState::kLeft, {}, false);
  message.runs[0].replicas[0].replica_id = CoreHarness::ReplicaOf(0);
  message.runs[0].replicas[0].name = CoreHarness::NameOf(0);
  harness_.Step(SyncReceived{message});
  EXPECT_THAT(Refused(), testing::IsEmpty());
  const TopologySnapshot topology = harness_.core().Topology(harness_.now, "run");
  ASSERT_EQ(topology.replicas.size(), 1u);
  EXPECT_EQ(topology.replicas[0].node, CoreHarness::NodeOf(5));
}

TEST_F(SupersededTest, AReplicaThatHasLeftHereDoesNotKeepTheNameFromOthers) {
  harness_.Step(harness_.AttachEvent(kFormer, 1));
  harness_.Step(LeaveRequested{kFormer});
  harness_.Step(harness_.AttachEvent(kSuccessor, 0));
  Waits({0, 1});
  harness_.Step(LinkReady{CoreHarness::NodeOf(1), 101});
  EXPECT_EQ(harness_.Only<StartReplica>().attach, kSuccessor);
}

}  // namespace
}  // namespace weightmesh
