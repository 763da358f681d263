// A run that is older than this daemon, and which round numbers the daemon believes.
#include <gtest/gtest.h>

#include "daemon/core/node/node_core.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using testing_support::CoreHarness;
using wire::Verdict;

constexpr uint64_t kDay = 24 * 3600 * 10;  // in rounds of 100 ms
constexpr uint64_t kOldRound = 30 * kDay;

class OldRun : public testing::Test {
 protected:
  // A sync of node k, whose run has trained for `age`. Node 0 has just started.
  void Hear(uint32_t k, absl::Duration age, uint64_t newest = kOldRound) {
    SyncMessage message = harness_.MessageOf(k, ReplicaState::kActive, {1, 2}, /*started=*/true);
    message.runs[0].age = age;
    message.runs[0].newest_round = Round{newest};
    harness_.Step(SyncReceived{message});
  }
  Round Newest() { return harness_.core().Runs()[0].newest_round; }
  void Join() {
    AttachRequested event = harness_.AttachEvent();
    event.joins = true;
    harness_.Step(event);
    for (uint32_t k : {1, 2}) {
      harness_.Step(LinkReady{CoreHarness::NodeOf(k), harness_.InfoOf(k).session});
    }
  }

  CoreHarness harness_;
};

TEST_F(OldRun, CanBeJoinedThroughADaemonThatDidNotKnowIt) {
  Hear(1, absl::Hours(24 * 30));
  Hear(2, absl::Hours(24 * 30));
  EXPECT_EQ(Newest(), Round{kOldRound});
  Join();
  harness_.Collect(kOldRound);
  ASSERT_EQ(harness_.All<StartPull>().size(), 1u);
  const StartPull pull = harness_.All<StartPull>()[0];
  harness_.Step(PullAnswered{CoreHarness::AnswerTo(pull, Verdict::kData, kOldRound)});
  harness_.Step(PullEnded{pull.request.request_id, PullEnd::kLanded});
  harness_.Step(CaughtUp{CoreHarness::kAttach});
  const Round first = harness_.Only<UpdatePage>().active_from;
  EXPECT_GT(first, Round{kOldRound});
  harness_.Publish(Value(first), 0);
  harness_.Step(PullRequested{harness_.RequestFrom(1, 1, Value(first))});
  EXPECT_EQ(harness_.All<StartSend>().size(), 1u) << "it is read like any other";
}

TEST_F(OldRun, HasNoMoreRoundsThanItsAgeAllows) {
  Hear(1, absl::Seconds(1), kOldRound);
  EXPECT_EQ(Newest(), kNoRound);
  Hear(1, absl::Minutes(1), kOldRound);
  EXPECT_EQ(Newest(), Round{kOldRound});
}

class LeapTest : public testing::Test {
 protected:
  LeapTest() { harness_.StartRun(2); }
  Round Newest() { return harness_.core().Runs()[0].newest_round; }
  // Replicas 0 and 1 train for 50 rounds of 100 ms.
  void Train() {
    for (uint64_t round = 1; round <= 50; ++round) {
      harness_.Advance(absl::Milliseconds(100));
      harness_.Publish(round, static_cast<uint32_t>(round % 3));
      harness_.Hear(1, ReplicaState::kActive, round);
    }
  }

  CoreHarness harness_;
};

// A trainer that leaps ahead would take all others with it, so its daemon must ignore the leap.
TEST_F(LeapTest, OfOneTrainerIsIgnoredAndLogged) {
  harness_.Publish(1, 0);
  harness_.Publish(1'000'000, 1);
  EXPECT_EQ(Newest(), Round{1});
  ASSERT_EQ(harness_.All<Log>().size(), 1u);
  EXPECT_NE(harness_.All<Log>()[0].text.find("publishes round 1000000"), std::string::npos);
  harness_.Publish(2'000'000, 1);
  EXPECT_TRUE(harness_.All<Log>().empty()) << "said once";
  harness_.Publish(2, 1);
  EXPECT_EQ(Newest(), Round{2}) << "it may come to its senses";
}

// A daemon comes back that remembers an earlier run with the same name and a much higher round.
TEST_F(LeapTest, ToTheRoundOfAnEarlierRunIsNotBelieved) {
  Train();
  SyncMessage message = harness_.MessageOf(1, ReplicaState::kActive, {1, 2}, /*started=*/true);
  message.runs[0].age = absl::Hours(200);
  message.runs[0].newest_round = Round{5'000'000};
  message.runs[0].founders.clear();
  message.runs[0].founders_digest = 42;
  harness_.Step(SyncReceived{message});
  EXPECT_EQ(Newest(), Round{50});
}

// Frames contain neither the age of the run nor a sign that the clock of this node has stood still.
TEST_F(LeapTest, InAFrameIsCheckedByASync) {
  Train();
  harness_.Advance(absl::Seconds(2));
  PullRequest request = harness_.RequestFrom(1, 1, 50);
  request.newest_round = Round{90};
  harness_.Step(PullRequested{request});
  EXPECT_EQ(Newest(), Round{90}) << "in two seconds";
  request.request_id = RequestId{2};
  request.newest_round = Round{5000};
  harness_.Step(PullRequested{request});
  EXPECT_EQ(Newest(), Round{90});
  harness_.peers_answer_syncs = false;
  harness_.Advance(absl::Seconds(1));
  bool asked = false;
  for (const Sync& sync : harness_.All<Sync>()) asked |= sync.address == CoreHarness::AddressOf(1);
  EXPECT_TRUE(asked);
  harness_.Hear(1, ReplicaState::kActive, 5000);
  EXPECT_EQ(Newest(), Round{5000});
}

}  // namespace
}  // namespace weightmesh
