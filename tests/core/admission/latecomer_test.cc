// A trainer waits here, and another daemon reports that the run has started with a founder of its
// name.
#include <gtest/gtest.h>

#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

class LatecomerTest : public testing::Test {
 protected:
  // The trainer came a second ago. The run started `age` ago.
  void HearOfStart(absl::Duration age) {
    harness_.founding.config.replicas_min = 3;
    harness_.Step(harness_.AttachEvent());
    harness_.Advance(absl::Seconds(1));
    SyncMessage report = harness_.MessageOf(1, ReplicaState::kActive, {0, 1, 2}, true);
    report.runs[0].age = age;
    harness_.Step(SyncReceived{report});
  }

  CoreHarness harness_;
};

// The founder's trainer has died and was started again. As a founder it would bring its initial
// weights.
TEST_F(LatecomerTest, MustJoinUnderAFoundersName) {
  HearOfStart(absl::Seconds(10));
  const RefuseAttach refusal = harness_.Only<RefuseAttach>();
  EXPECT_EQ(refusal.code, attach::ReplyCode::kTooLate);
  EXPECT_NE(refusal.message.find("started 10s ago"), std::string::npos) << refusal.message;
}

TEST_F(LatecomerTest, IsAFounderIfItCameBeforeTheStart) {
  HearOfStart(absl::Milliseconds(500));
  EXPECT_TRUE(harness_.All<RefuseAttach>().empty());
}

}  // namespace
}  // namespace weightmesh
