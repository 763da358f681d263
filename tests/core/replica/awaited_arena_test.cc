// A replica between its admission and the moment when its arena is ready. It takes part in no run
// yet, and every event in this time must lead to exactly one result.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "daemon/core/node/node_core.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using attach::ReplyCode;
using testing::HasSubstr;
using testing_support::CoreHarness;

constexpr AttachId kSecond{2};

class AwaitedArenaTest : public testing::Test {
 protected:
  AwaitedArenaTest() { harness_.founding.config.replicas_min = 1; }

  // Admits a replica whose arena is not ready yet.
  void Admit(AttachId attach = CoreHarness::kAttach, uint32_t replica = 0) {
    harness_.arenas_are_awaited = true;
    harness_.Step(harness_.AttachEvent(attach, replica));
    ASSERT_EQ(harness_.Only<AdmitReplica>().attach, attach);
    ASSERT_EQ(harness_.Only<AdmitReplica>().replica, CoreHarness::ReplicaOf(replica));
  }
  size_t Refusals() { return harness_.All<RefuseAttach>().size(); }
  size_t Starts() { return harness_.All<StartReplica>().size(); }
  size_t Freed() { return harness_.All<FreeArena>().size(); }

  CoreHarness harness_;
};

TEST_F(AwaitedArenaTest, AReplicaFoundsARunOnceItsArenaIsReady) {
  Admit();
  harness_.Advance(absl::Seconds(5));
  EXPECT_EQ(Starts(), 0u);
  EXPECT_TRUE(harness_.core().MakeSync().runs.empty()) << "nobody counts on it yet";
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_EQ(Starts(), 1u);
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_TRUE(harness_.actions.empty()) << "it is ready once";
}

TEST_F(AwaitedArenaTest, AReplicaThatJoinsCatchesUpOnceItsArenaIsReady) {
  harness_.StartRun(2);
  harness_.arenas_are_awaited = true;
  AttachRequested join = harness_.AttachEvent(kSecond, 9);
  join.joins = true;
  harness_.Step(join);
  EXPECT_EQ(harness_.All<AdmitReplica>().size(), 1u);
  EXPECT_EQ(harness_.core().Runs()[0].replicas, 3u);
  EXPECT_EQ(Starts(), 0u);
  harness_.Step(ArenaReady{kSecond});
  EXPECT_EQ(harness_.core().Runs()[0].replicas, 4u);
  EXPECT_EQ(Starts(), 1u);
}

TEST_F(AwaitedArenaTest, AMismatchIsRefusedBeforeMemoryIsAllocated) {
  harness_.founding.config.replicas_min = 2;
  harness_.Step(harness_.AttachEvent());
  AttachRequested other = harness_.AttachEvent(kSecond, 1);
  other.founding.config.seed = 99;
  harness_.Step(other);
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kMismatch);
  EXPECT_TRUE(harness_.All<AdmitReplica>().empty());
}

TEST_F(AwaitedArenaTest, ATrainerThatDiesFreesItsArenaAndItsName) {
  Admit();
  harness_.Step(TrainerGone{CoreHarness::kAttach});
  EXPECT_EQ(Freed(), 1u);
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_TRUE(harness_.actions.empty()) << "the registration ended later";
  Admit(kSecond);
}

TEST_F(AwaitedArenaTest, ATrainerThatLeavesFoundsNoRun) {
  Admit();
  harness_.Step(LeaveRequested{CoreHarness::kAttach});
  EXPECT_EQ(harness_.All<FinishLeave>().size(), 1u);
  Admit(kSecond);  // its name is free
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_TRUE(harness_.actions.empty());
  harness_.Step(TrainerGone{CoreHarness::kAttach});
  EXPECT_EQ(Freed(), 1u);
}

TEST_F(AwaitedArenaTest, ADrainRefusesAReplicaThatIsNotReady) {
  Admit();
  harness_.Step(DrainRequested{absl::Seconds(10)});
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kUnavailable);
  EXPECT_EQ(harness_.All<Drained>().size(), 1u) << "it is not waited for";
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_TRUE(harness_.actions.empty());
}

TEST_F(AwaitedArenaTest, IfTheRunStartsMeanwhileTheTrainerMustJoin) {
  Admit();
  harness_.Step(SyncReceived{harness_.MessageOf(1, ReplicaState::kActive, {1, 2}, true)});
  EXPECT_EQ(Refusals(), 0u);
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kTooLate);
  EXPECT_THAT(harness_.Only<RefuseAttach>().message, HasSubstr("weightmesh_join"));
}

TEST_F(AwaitedArenaTest, ItIsRefusedIfItsNameIsTakenMeanwhile) {
  Admit();
  harness_.Step(harness_.AttachEvent(kSecond));
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kNameInUse);
}

TEST_F(AwaitedArenaTest, ItIsRefusedIfItsPlaceIsTakenMeanwhile) {
  harness_.options.replicas_max = 2;
  harness_.founding.config.replicas_min = 2;
  Admit();
  Admit(kSecond, 1);
  harness_.Step(harness_.AttachEvent(AttachId{3}, 2));
  EXPECT_THAT(harness_.Only<RefuseAttach>().message, HasSubstr("limits.replicas_max"));
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  harness_.Step(ArenaReady{kSecond});
  EXPECT_EQ(Refusals(), 0u) << "its own place is not another's";
}

TEST_F(AwaitedArenaTest, MemoryThatIsNeverReadyEndsAtTheStartTimeout) {
  Admit();
  harness_.Advance(absl::Milliseconds(9900));
  EXPECT_EQ(Refusals(), 0u);
  harness_.Advance(absl::Milliseconds(500));
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kStartTimeout);
  EXPECT_THAT(harness_.Only<RefuseAttach>().message, HasSubstr("not registered"));
}

// Only the rest of the timeout remains when the arena is ready.
TEST_F(AwaitedArenaTest, TheStartTimeoutBeginsWithTheAttach) {
  harness_.founding.config.replicas_min = 2;
  Admit();
  harness_.Advance(absl::Seconds(8));
  harness_.Step(ArenaReady{CoreHarness::kAttach});
  harness_.Advance(absl::Milliseconds(1900));
  EXPECT_EQ(Refusals(), 0u);
  harness_.Advance(absl::Milliseconds(500));
  EXPECT_EQ(harness_.Only<RefuseAttach>().code, ReplyCode::kStartTimeout);
}

}  // namespace
}  // namespace weightmesh
