// A replica stood still while its run went on. The core cuts it off before others can mix its old
// weights, and tells it to join again.
#include <gtest/gtest.h>

#include "daemon/core/node/node_core.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using testing_support::CoreHarness;

constexpr absl::Duration kStep = absl::Milliseconds(100);

class StandstillTest : public testing::Test {
 protected:
  StandstillTest() {
    harness_.StartRun(2);
    for (int k = 0; k < 40; ++k) Train();
  }
  // Does one round of replica 0, and of all others.
  void Train() {
    harness_.Advance(kStep);
    Hear(++round_);
    Publish();
  }
  void Publish() { harness_.Publish(round_, static_cast<uint32_t>(round_ % 3)); }
  // A sync of node 1. By its clock the run is older than by the clock of node 0, by `missed`.
  void Hear(uint64_t newest, absl::Duration missed = absl::ZeroDuration()) {
    SyncMessage message = harness_.MessageOf(1, ReplicaState::kActive, {0, 1, 2}, true);
    message.runs[0].newest_round = Round{newest};
    message.runs[0].age = harness_.now - begun_at_ + missed;
    harness_.Step(SyncReceived{message});
  }
  bool IsCutOff() const {
    const std::vector<CutOff> cut = harness_.All<CutOff>();
    if (cut.empty()) return false;
    // The trainer must learn the reason before its socket closes.
    EXPECT_TRUE(harness_.Only<UpdatePage>().rejoins);
    return cut.size() == 1 && cut[0].attach == CoreHarness::kAttach;
  }

  CoreHarness harness_;
  const absl::Time begun_at_ = harness_.now;
  uint64_t round_ = 0;
};

TEST_F(StandstillTest, ATrainerThatStoodStillIsCutOffWhenItPublishes) {
  for (int k = 0; k < 80; ++k) {  // longer than the trainer may wait for a slot
    harness_.Advance(kStep);
    Hear(++round_);
    EXPECT_FALSE(IsCutOff()) << "while it stands still nothing is known of it";
  }
  Publish();
  EXPECT_TRUE(IsCutOff());
  harness_.Publish(round_ + 1, 0);
  EXPECT_TRUE(harness_.actions.empty()) << "nobody gets to see what it has";
}

TEST_F(StandstillTest, AMachineThatStoodStillIsCutOffOnceItHearsOfTheRun) {
  harness_.now += 100 * kStep;
  ++round_;
  Publish();
  EXPECT_FALSE(IsCutOff()) << "the others may have stood still as well";
  Hear(round_ + 100);
  EXPECT_TRUE(IsCutOff());
}

TEST_F(StandstillTest, AMachineWhoseClockStoodStillIsCutOff) {
  harness_.now += kStep;
  ++round_;
  Publish();
  Hear(round_ + 100, 100 * kStep);
  EXPECT_TRUE(IsCutOff());
}

// The network was split, and the others are ahead.
TEST_F(StandstillTest, AReplicaThatPublishedAllTheTimeIsNotCutOff) {
  for (int k = 0; k < 100; ++k) {
    harness_.Advance(kStep);
    ++round_;
    Publish();
  }
  Hear(round_ + 200);
  EXPECT_FALSE(IsCutOff());
  EXPECT_EQ(harness_.Only<UpdatePage>().newest_round, Round{round_ + 200});
}

TEST_F(StandstillTest, ACutOffReplicaMayJoinAgainUnderItsName) {
  harness_.now += 100 * kStep;
  Hear(round_ + 100);
  ASSERT_TRUE(IsCutOff());
  harness_.Step(TrainerGone{CoreHarness::kAttach});
  AttachRequested again = harness_.AttachEvent(AttachId{2});
  again.joins = true;
  harness_.Step(again);
  EXPECT_EQ(harness_.All<AdmitReplica>().size(), 1u);
  EXPECT_TRUE(harness_.All<RefuseAttach>().empty());
}

}  // namespace
}  // namespace weightmesh
