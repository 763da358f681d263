// Two jobs with the same run_id: which trainers may start a run together, and the warning when two
// runs of one name meet.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "daemon/core/node/node_core.h"
#include "daemon/core/run/founding_guard.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using attach::ReplyCode;
using testing::AllOf;
using testing::HasSubstr;
using testing_support::CoreHarness;

class NamesakesTest : public testing::Test {
 protected:
  NamesakesTest() { harness_.founding.config.replicas_min = 3; }
  // A sync of node k: the replicas `waiting`, including its own, wait for the start.
  void Waits(uint32_t k, const std::vector<uint32_t>& waiting) {
    harness_.Step(SyncReceived{harness_.MessageOf(k, ReplicaState::kWaiting, waiting, false)});
  }
  bool Started() { return harness_.core().Runs()[0].started; }
  void ExpectRefused(ReplyCode code, const char* text) {
    const RefuseAttach refusal = harness_.Only<RefuseAttach>();
    EXPECT_EQ(refusal.code, code);
    EXPECT_THAT(refusal.message, HasSubstr(text));
  }

  CoreHarness harness_;
};

TEST_F(NamesakesTest, ARunWithAMaximumSizeStartsWhenNoOtherTrainerHasComeForAWhile) {
  harness_.founding.config.replicas_max = 3;
  harness_.Step(harness_.AttachEvent());
  for (uint32_t k : {1, 2}) Waits(k, {0, 1, 2});
  harness_.Advance(kFoundersSettle - absl::Milliseconds(1));
  EXPECT_FALSE(Started());
  harness_.Advance(absl::Milliseconds(300));
  EXPECT_TRUE(Started());
}

// Trainers that come to other daemons at the same moment must not found the run apart, each with
// its own weights.
TEST_F(NamesakesTest, WhereTheFirstWeightsWinTheFoundersSettleFirst) {
  harness_.founding.weights_digest = kWeightsCopied;
  harness_.Step(harness_.AttachEvent());
  for (uint32_t k : {1, 2}) Waits(k, {0, 1, 2});
  harness_.Advance(kFoundersSettle - absl::Milliseconds(1));
  EXPECT_FALSE(Started());
  harness_.Advance(absl::Milliseconds(300));
  ASSERT_TRUE(Started());
}

// Two jobs may use one run_id by mistake, and nothing shows which trainers belong together.
TEST_F(NamesakesTest, IfTooManyTrainersComeNoneOfThemStartsTheRun) {
  harness_.founding.config.replicas_max = 3;
  harness_.Step(harness_.AttachEvent());
  for (uint32_t k : {1, 2, 3}) Waits(k, {0, 1, 2, 3});
  ExpectRefused(ReplyCode::kLimit, "more trainers came to found run run than its replicas_max, 3");
  ExpectRefused(ReplyCode::kLimit, "give each its own");
  const SyncMessage told = harness_.core().MakeSync();
  EXPECT_TRUE(told.runs[0].crowded) << "the others may count fewer by now";
  harness_.Step(harness_.AttachEvent(AttachId{2}));
  ExpectRefused(ReplyCode::kLimit, "more trainers came");
  harness_.Advance(absl::Seconds(3));
  EXPECT_FALSE(harness_.core().MakeSync().runs[0].crowded);
}

TEST_F(NamesakesTest, ANodeThatHearsOfTooManyTrainersRefusesItsOwn) {
  harness_.founding.config.replicas_max = 3;
  harness_.Step(harness_.AttachEvent());
  SyncMessage message = harness_.MessageOf(1, ReplicaState::kWaiting, {1}, false);
  message.runs[0].replicas.clear();
  message.runs[0].crowded = true;
  harness_.Step(SyncReceived{message});
  ExpectRefused(ReplyCode::kLimit, "more trainers came");
  EXPECT_FALSE(harness_.core().MakeSync().runs[0].crowded) << "only who counted them tells it";
}

TEST_F(NamesakesTest, ATrainerWithATakenNameCountsToo) {
  harness_.founding.config.replicas_max = 3;
  harness_.Step(harness_.AttachEvent());
  harness_.Step(harness_.AttachEvent(AttachId{2}));
  ExpectRefused(ReplyCode::kNameInUse, "every job its own run_id");
  Waits(1, {0, 1, 2});
  EXPECT_TRUE(harness_.All<RefuseAttach>().empty());
  Waits(2, {0, 1, 2});
  ExpectRefused(ReplyCode::kLimit, "more trainers came");
}

TEST_F(NamesakesTest, TheStartIsLoggedWithTheFoundersAndAWarningIfThereAreTooMany) {
  harness_.founding.config.replicas_min = 2;
  harness_.Step(harness_.AttachEvent());
  Waits(1, {1, 2});
  Waits(2, {0, 1, 2});
  Waits(1, {0, 1, 2});
  ASSERT_TRUE(Started());
  std::string log;
  for (const Log& line : harness_.All<Log>()) log += line.text;
  EXPECT_THAT(log, HasSubstr("run run starts with 3 replicas (host0/0, host1/0, host2/0; more than "
                             "replicas_min, 2: if they are two jobs, give each its own run_id"));
}

// Two runs were started by trainers that did not hear of each other in time.
TEST_F(NamesakesTest, TwoLiveRunsOfOneNameThatMeetGiveAWarning) {
  for (const uint32_t replicas_max : {0, 3, 4}) {
    CoreHarness harness;
    harness.founding.config.replicas_max = replicas_max;
    harness.founding.config.replicas_min = 1;
    harness.Step(harness.AttachEvent());
    harness.Advance(absl::Seconds(2));
    ASSERT_TRUE(harness.core().Runs()[0].started);
    const SyncMessage other = harness.MessageOf(1, ReplicaState::kActive, {1, 2, 3}, true);
    harness.Step(SyncReceived{other});
    EXPECT_THAT(harness.Only<Log>().text,
                AllOf(HasSubstr("two runs named run have met"), HasSubstr("node1:7070 (host1/0)"),
                      HasSubstr("if two jobs use the run_id run, give each its own")));
    EXPECT_EQ(harness.Only<Log>().level, LogLevel::kWarning);
    EXPECT_EQ(harness.core().Runs()[0].replicas, replicas_max == 3 ? 1u : 2u);
    harness.Step(SyncReceived{harness.MessageOf(1, ReplicaState::kActive, {1, 2, 3}, true)});
    EXPECT_TRUE(harness.All<Log>().empty()) << "said once";
  }
}

TEST_F(NamesakesTest, RunsOfOneNameWithDifferentSettingsGiveAWarningToo) {
  harness_.StartRun(1);
  SyncMessage other = harness_.MessageOf(2, ReplicaState::kActive, {2}, true);
  other.runs[0].founding.config.seed = 99;
  harness_.Step(SyncReceived{other});
  EXPECT_THAT(harness_.Only<Log>().text, AllOf(HasSubstr("two runs named run have met"),
                                               HasSubstr("RunConfig.seed is 0 here")));
}

}  // namespace
}  // namespace weightmesh
