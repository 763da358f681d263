// weightmesh_consensus in the core: when a replica is content, which replicas must be, and the
// round at which all stop.
#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <limits>
#include <vector>

#include "daemon/core/node/node_core.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using testing_support::CoreHarness;

constexpr double kNear = 1e-6;  // the requested consensus distance
constexpr absl::Duration kPace = absl::Milliseconds(10);
// How many rounds ahead an end is announced: twice the dissemination time (250 ms) in rounds of
// kPace, plus one.
constexpr uint64_t kAhead = 51;
constexpr double kGiveUp = std::numeric_limits<double>::infinity();

class AgreementTest : public testing::TestWithParam<Mode> {
 protected:
  AgreementTest() : harness_(ConfigOf(GetParam())) {}
  static RunConfig ConfigOf(Mode mode) {
    RunConfig config;
    config.mode = mode;
    config.staleness_rounds_max = mode == Mode::kAsync ? 8 : 0;
    return config;
  }

  // Does one round from publish to mix, which gives the estimate `distance`.
  void TakeRound(uint64_t round, double distance) {
    Actions all;
    const auto keep = [&] {
      all.insert(all.end(), harness_.actions.begin(), harness_.actions.end());
    };
    harness_.Publish(round, static_cast<uint32_t>(round % 3));
    keep();
    for (const StartPull& pull : harness_.All<StartPull>()) harness_.Land(pull);
    harness_.Collect(round);
    keep();
    // The estimate is (n - 1) / 2n of the squared difference.
    const double n = ViewSize();
    const MixedSegmentResult result{Outcome::kArrived, distance * 2 * n / (n - 1)};
    harness_.Step(Mixed{CoreHarness::kAttach, Round{round}, {&result, 1}});
    keep();
    harness_.now += kPace;
    harness_.actions = std::move(all);
  }
  void Agree(uint64_t round, double estimate, double wanted = kNear) {
    harness_.Step(AgreementWanted{CoreHarness::kAttach, Round{round}, wanted, !agrees_});
    agrees_ = true;
    TakeRound(round, estimate);
  }
  // Does rounds until this replica has announced where it may stop. Returns the last round.
  uint64_t BeContentFrom(uint64_t round) {
    for (; Own().stops_after == kNoRound && round < 20; ++round) Agree(round, kNear / 2);
    return round - 1;
  }
  double ViewSize() {
    return static_cast<double>(
        harness_.core().ScheduleOf("run", Round{1}, SegmentId{0})->assignments.size());
  }

  ReplicaInfo Own() { return harness_.core().MakeSync().runs[0].replicas[0]; }
  // Replica k announces that it is content since `content_at` and may stop after `stops_after`.
  void Says(uint32_t k, uint64_t content_at, uint64_t stops_after, double distance = 0,
            ReplicaState state = ReplicaState::kActive, uint64_t active_from = 0) {
    SyncMessage message = harness_.MessageOf(k, state, {0, 1, 2}, true);
    ReplicaInfo& info = message.runs[0].replicas[0];
    info.content_at = Round{content_at};
    info.stops_after = Round{stops_after};
    info.consensus_distance = distance;
    info.active_from = Round{active_from};
    harness_.Step(SyncReceived{message});
  }
  // The control page of the trainer after its next round.
  UpdatePage Told(uint64_t round) {
    Agree(round, kNear / 2);
    for (const UpdatePage& page : harness_.All<UpdatePage>()) page_ = page;
    return page_;
  }

  CoreHarness harness_;
  bool agrees_ = false;
  UpdatePage page_;
};
INSTANTIATE_TEST_SUITE_P(Modes, AgreementTest,
                         testing::Values(Mode::kLockstep, Mode::kOverlap, Mode::kAsync),
                         [](const auto& info) { return ModeName(info.param); });

TEST_P(AgreementTest, AReplicaNearEnoughAnnouncesWhereItMayStop) {
  harness_.StartRun(2);
  harness_.now += absl::Seconds(1);
  for (uint64_t round = 1; round <= 5; ++round) Agree(round, kNear * 2);
  EXPECT_EQ(Own().stops_after, kNoRound) << "not near yet";
  harness_.Advance(absl::Milliseconds(300));
  harness_.Advance(absl::Milliseconds(5));
  ASSERT_TRUE(harness_.All<Sync>().empty());
  Agree(6, kNear);
  EXPECT_EQ(Own().content_at, Round{6});
  EXPECT_EQ(Own().stops_after, Round{6 + kAhead});
  EXPECT_DOUBLE_EQ(Own().consensus_distance, kNear);
  harness_.Advance(absl::Milliseconds(5));
  EXPECT_GE(harness_.All<Sync>().size(), 2u) << "all others hear at once";
  Agree(7, kNear * 2);
  EXPECT_EQ(Own().stops_after, Round{6 + kAhead}) << "it keeps its word";
  EXPECT_EQ(Own().content_at, Round{7}) << "and says that it holds";
  EXPECT_DOUBLE_EQ(Own().consensus_distance, kNear) << "as it was when it gave it";
}

TEST(PartlyMixedAgreementTest, NoEndIsAnnouncedBeforeEverySegmentWasCompared) {
  CoreHarness harness({}, /*segments=*/3);
  harness.founding.parameters = 300;
  harness.StartRun(2);
  for (uint64_t round = 1; round <= 8; ++round) {
    harness.Step(AgreementWanted{CoreHarness::kAttach, Round{round}, kNear, round == 1});
    harness.Publish(round, static_cast<uint32_t>(round % 3));
    std::vector<StartPull> pulls = harness.All<StartPull>();
    std::vector<MixedSegmentResult> results(3);
    for (const StartPull& pull : pulls) {
      // Six rounds bring two of the three segments. The later ones bring only the third.
      const bool arrives = (pull.request.segment == SegmentId{2}) == (round >= 7);
      arrives ? harness.Land(pull) : harness.Refuse(pull, wire::Verdict::kBusy);
      if (arrives) results[Value(pull.request.segment)].outcome = Outcome::kArrived;
    }
    harness.Collect(round);
    harness.Step(Mixed{CoreHarness::kAttach, Round{round}, results});
    harness.now += kPace;
    const Round stops = harness.core().MakeSync().runs[0].replicas[0].stops_after;
    EXPECT_EQ(stops != kNoRound, round >= 7) << "round " << round;
  }
}

// Rounds in which other replicas still train take longer than later ones.
TEST_P(AgreementTest, TheShortestOfFourRoundsSetThePace) {
  harness_.StartRun(2);
  for (uint64_t round = 1; round <= 8; ++round) {
    Agree(round, kNear * 2);
    harness_.now += absl::Seconds(1);
  }
  for (uint64_t round = 9; round <= 13; ++round) Agree(round, kNear * 2);
  harness_.now += absl::Seconds(1);
  Agree(14, kNear / 2);
  EXPECT_EQ(Own().stops_after, Round{14 + kAhead});
}

TEST_P(AgreementTest, NothingIsAnnouncedBeforeFourRoundsAreMeasured) {
  harness_.StartRun(2);
  for (uint64_t round = 1; round <= 4; ++round) {
    Agree(round, kNear / 2);
    EXPECT_EQ(Own().stops_after, kNoRound) << "round " << round;
  }
  Agree(5, kNear / 2);
  EXPECT_EQ(Own().stops_after, Round{5 + kAhead});
  agrees_ = false;
  Agree(6, kNear / 2);
  EXPECT_EQ(Own().stops_after, kNoRound) << "another agreement";
}

TEST_P(AgreementTest, AllStopAfterTheLatestAnnouncedRound) {
  harness_.StartRun(2);
  const uint64_t last = BeContentFrom(1);
  const uint64_t own = Value(Own().stops_after);
  EXPECT_EQ(Told(last + 1).agreed_at, kNoRound);
  Says(1, last, own + 7, 0.25);
  EXPECT_EQ(Told(last + 2).agreed_at, kNoRound) << "one is missing";
  Says(2, last, own - 3, 0.75);
  EXPECT_EQ(Told(last + 3).agreed_at, Round{own + 7});
  EXPECT_NEAR(page_.agreed_distance, 1.0 / 3, 1e-6);
}

TEST_P(AgreementTest, AnEndThatIsReachedStaysWhenOthersTrainAgain) {
  harness_.StartRun(2);
  const uint64_t last = BeContentFrom(1);
  const uint64_t end = Value(Own().stops_after);
  for (uint32_t k : {1, 2}) Says(k, last, end);
  for (uint64_t round = last + 1; round <= end; ++round) Told(round);
  EXPECT_EQ(page_.agreed_at, Round{end});
  Says(1, 0, 0);
  EXPECT_EQ(Told(end + 1).agreed_at, Round{end});
}

TEST_P(AgreementTest, AnnouncementsOfAnEarlierAgreementDoNotCount) {
  harness_.StartRun(2);
  Says(1, 2, 3);
  Says(2, 2, 3);
  for (uint64_t round = 1; round <= 5; ++round) TakeRound(round, 1);
  const uint64_t last = BeContentFrom(6);
  EXPECT_EQ(Told(last + 1).agreed_at, kNoRound);
  Says(1, 6, 3);  // it has been content since then
  Says(2, 5, 3);
  EXPECT_EQ(Told(last + 2).agreed_at, kNoRound) << "replica 2 was content before the last training";
  Says(2, 6, 3);
  EXPECT_EQ(Told(last + 3).agreed_at, Own().stops_after);
}

TEST_P(AgreementTest, OnlyReplicasInTheLastRoundAreWaitedFor) {
  harness_.StartRun(2);
  const uint64_t last = BeContentFrom(1);
  const uint64_t own = Value(Own().stops_after);
  Says(1, last, own);
  Says(2, 0, 0, 0, ReplicaState::kActive, own + 1);
  EXPECT_EQ(Told(last + 1).agreed_at, Round{own}) << "replica 2 begins later";
  Says(2, 0, 0, 0, ReplicaState::kActive, own);
  EXPECT_EQ(Told(last + 2).agreed_at, kNoRound) << "it takes part, and trains";
  Says(2, last, own + 9);
  EXPECT_EQ(Told(last + 3).agreed_at, Round{own + 9});
  Says(2, last, own + 9, 0, ReplicaState::kDead);
  EXPECT_EQ(Told(last + 4).agreed_at, Round{own + 9}) << "others may have heard of its round";
  Says(1, 0, 0, 0, ReplicaState::kDead);
  EXPECT_EQ(Told(last + 5).agreed_at, Round{own + 9});
}

TEST_P(AgreementTest, AReplicaWithoutOthersAgreesAtOnce) {
  harness_.StartRun(1);
  harness_.Hear(1, ReplicaState::kLeft);
  Agree(1, 0);
  EXPECT_EQ(Told(2).agreed_at, Round{1});
  EXPECT_EQ(page_.agreed_distance, 0);
}

TEST_P(AgreementTest, AReplicaThatGivesUpAnnouncesItsStop) {
  harness_.StartRun(2);
  for (uint64_t round = 1; round <= 4; ++round) Agree(round, 1);
  Agree(5, 1, kGiveUp);
  const uint64_t own = Value(Own().stops_after);
  EXPECT_EQ(own, 5 + kAhead);
  Agree(6, 1, kGiveUp);
  for (const UpdatePage& page : harness_.All<UpdatePage>()) page_ = page;
  EXPECT_EQ(page_.agreed_at, kNoRound) << "not before";
  for (uint64_t round = 7; round <= own; ++round) Agree(round, 1, kGiveUp);
  Agree(own + 1, 1, kGiveUp);
  for (const UpdatePage& page : harness_.All<UpdatePage>()) page_ = page;
  EXPECT_EQ(page_.agreed_at, Round{own}) << "whatever the others do";
  EXPECT_NEAR(page_.agreed_distance, 1, 1e-6);
}

TEST_P(AgreementTest, AReplicaThatGivesUpWithoutAnEstimateDoesNotCountAsNear) {
  harness_.StartRun(2);
  harness_.Step(AgreementWanted{CoreHarness::kAttach, Round{1}, kGiveUp, true});
  harness_.Publish(1, 0);
  for (const StartPull& pull : harness_.All<StartPull>()) {
    harness_.Refuse(pull, wire::Verdict::kBusy);
  }
  harness_.Collect(1);
  const MixedSegmentResult nothing;
  harness_.Step(Mixed{CoreHarness::kAttach, Round{1}, {&nothing, 1}});
  EXPECT_NE(Own().stops_after, kNoRound);
  EXPECT_EQ(Own().consensus_distance, kDistanceMax);
}

TEST_P(AgreementTest, AReplicaThatTrainsAgainIsNotContent) {
  harness_.StartRun(2);
  const uint64_t last = BeContentFrom(1);
  Says(1, last, 5);
  Says(2, last, 5);
  EXPECT_NE(Told(last + 1).agreed_at, kNoRound);
  TakeRound(last + 2, 0);
  EXPECT_EQ(Own().content_at, kNoRound);
  EXPECT_EQ(Own().stops_after, kNoRound);
  EXPECT_EQ(Own().consensus_distance, 0);
  ASSERT_FALSE(harness_.All<UpdatePage>().empty());
  EXPECT_EQ(harness_.All<UpdatePage>().back().agreed_at, kNoRound);
}

// In overlap and async a collect normally does not wait. During an agreement it does.
TEST_P(AgreementTest, ItsRoundsWaitForAllPulls) {
  harness_.StartRun(2);
  harness_.Step(AgreementWanted{CoreHarness::kAttach, Round{1}, kNear, true});
  if (GetParam() != Mode::kLockstep) {
    EXPECT_GE(harness_.Only<UpdatePage>().collect_wait, harness_.founding.config.round_deadline);
  }
  harness_.Publish(1, 0);
  const StartPull pull = harness_.Only<StartPull>();
  harness_.Step(PullAnswered{CoreHarness::AnswerTo(pull, wire::Verdict::kWaiting)});
  harness_.Collect(1);
  EXPECT_TRUE(harness_.All<Deliver>().empty());
  harness_.Land(pull);
  EXPECT_EQ(harness_.All<Deliver>().size(), 1u);
}

// This replica is ready for the tree of three replicas, which has the rounds 1 to 4.
class ExactAgreementTest : public AgreementTest {
 protected:
  static constexpr Round kLast{4};

  void SetUp() override {
    harness_.StartRun(2);
    Meet(/*first=*/true);
    Tells(1, Ready());
    ASSERT_EQ(page_.meetings, 0u) << "one replica is not ready";
  }
  void ReadPage() {
    for (const UpdatePage& page : harness_.All<UpdatePage>()) page_ = page;
  }
  void Meet(bool first = false) {
    harness_.Step(MeetingRequested{CoreHarness::kAttach, first, ConsensusWay::kTree});
    ReadPage();
  }
  using Change = std::function<void(ReplicaInfo*)>;
  void Tells(uint32_t k, const Change& change) {
    SyncMessage message = harness_.MessageOf(k, ReplicaState::kActive, {0, 1, 2}, true);
    change(message.runs[0].replicas.data());
    harness_.Step(SyncReceived{message});
    ReadPage();
  }
  static Change Ready() {
    return [](ReplicaInfo* info) { info->ready_from = Round{1}; };
  }
  static Change Votes(uint64_t hash) {
    return [hash](ReplicaInfo* info) {
      info->ready_from = Round{1};
      info->tree_ended_at = kLast;
      info->tree_hash = hash;
    };
  }
  // Then replica 1 agrees with this one.
  void FollowTree() {
    Tells(2, Ready());
    for (uint64_t round = 1; round <= Value(kLast); ++round) {
      ASSERT_EQ(page_.meetings, round);
      Agree(round, 1);
      Meet();
    }
    Tells(1, Votes(Own().tree_hash));
    ASSERT_EQ(page_.meetings, Value(kLast)) << "one vote is missing";
  }
  void ExpectGossip(uint64_t meetings) {
    EXPECT_EQ(page_.meetings, meetings);
    EXPECT_EQ(page_.agreed_at, kNoRound);
    EXPECT_FALSE(page_.all_have_met);
    EXPECT_EQ(Own().ready_from, kNoRound);
  }
};
INSTANTIATE_TEST_SUITE_P(Modes, ExactAgreementTest,
                         testing::Values(Mode::kLockstep, Mode::kOverlap, Mode::kAsync));

TEST_P(ExactAgreementTest, EndsWithTheLastVote) {
  FollowTree();
  Tells(2, Votes(Own().tree_hash));
  EXPECT_EQ(page_.agreed_at, kLast);
}

TEST_P(ExactAgreementTest, NeedsNoVoteOfADeadReplica) {
  FollowTree();
  Tells(2, [](ReplicaInfo* info) { info->state = ReplicaState::kDead; });
  EXPECT_EQ(page_.agreed_at, kLast);
}

TEST_P(ExactAgreementTest, NeedsNoVoteOfAReplicaThatJoinsAgain) {
  FollowTree();
  Tells(2, [](ReplicaInfo* info) {
    info->state = ReplicaState::kJoining;
    ++info->life;
  });
  EXPECT_EQ(page_.agreed_at, kLast);
}

TEST_P(ExactAgreementTest, AnotherHashLeadsToGossip) {
  FollowTree();
  Tells(2, Votes(Own().tree_hash + 1));
  ExpectGossip(Value(kLast) + 1);
  EXPECT_EQ(Own().tree_ended_at, kNoRound);
}

TEST_P(ExactAgreementTest, AVoteShowsThatAReplicaWasReady) {
  Tells(2, Votes(0));
  EXPECT_TRUE(page_.all_have_met);
}

TEST_P(ExactAgreementTest, WaitsForAFounderWhoseStartIsNotKnownYet) {
  Tells(2, [](ReplicaInfo* info) { info->state = ReplicaState::kWaiting; });
  EXPECT_EQ(page_.meetings, 0u);
}

TEST_P(ExactAgreementTest, AFirstRoundFarAheadLeadsToGossip) {
  Tells(2, [](ReplicaInfo* info) { info->ready_from = kRoundMax; });
  ExpectGossip(1);
  EXPECT_EQ(page_.next_round, Round{1});
}

}  // namespace
}  // namespace weightmesh
