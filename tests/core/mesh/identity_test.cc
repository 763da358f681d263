// Which process speaks for a node: restarts, and two live processes with the same node_id.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "daemon/core/mesh/membership.h"
#include "tests/testing/core_harness.h"

namespace weightmesh::identity_test {
namespace {

using testing::AllOf;
using testing::HasSubstr;
using testing_support::CoreHarness;

constexpr SessionId kOtherSession = 7;

class IdentityTest : public testing::Test {
 protected:
  // Nodes 0, 1 and 2 have a waiting replica each. The process of node 1 has run for an hour.
  IdentityTest() {
    harness_.founding.config.replicas_min = 9;
    harness_.Step(harness_.AttachEvent());
    harness_.Step(SyncReceived{From(101, absl::Hours(1))});
    harness_.Step(SyncReceived{harness_.MessageOf(2, ReplicaState::kWaiting, {0, 1, 2}, false)});
  }

  // A sync of a process of node 1.
  SyncMessage From(SessionId session, absl::Duration uptime, const std::string& address = "") {
    SyncMessage message = harness_.MessageOf(1, ReplicaState::kWaiting, {0, 1, 2}, false);
    message.self.session = session;
    message.uptime = uptime;
    if (!address.empty()) message.self.control_address = address;
    return message;
  }
  // A sync of a restarted process of node 1, without runs.
  SyncMessage Restarted(absl::Duration uptime = absl::Seconds(1)) {
    SyncMessage message = From(kOtherSession, uptime, "node1b:7070");
    message.runs.clear();
    return message;
  }
  bool ReplicaOneWaits() {
    return harness_.core().MakeSync().runs[0].waiting_digest ==
           ViewDigest(
               {CoreHarness::ReplicaOf(0), CoreHarness::ReplicaOf(1), CoreHarness::ReplicaOf(2)});
  }
  SessionId KnownSession() {
    for (const NodeSnapshot& node : harness_.core().Topology(harness_.now, "").nodes) {
      if (node.info.node_id == kNode) return node.info.session;
    }
    return 0;
  }
  absl::Status Check(const SyncMessage& message) {
    return harness_.core().CheckCaller(message.self);
  }

  const NodeId kNode = CoreHarness::NodeOf(1);
  CoreHarness harness_;
};

TEST_F(IdentityTest, ARestartedDaemonIsBelievedOnceItsFormerProcessDoesNotAnswer) {
  harness_.Step(SyncReceived{Restarted()});
  const Probe probe = harness_.Only<Probe>();
  EXPECT_EQ(probe.node, kNode);
  EXPECT_EQ(probe.address, CoreHarness::AddressOf(1)) << "the former process is asked";
  EXPECT_TRUE(ReplicaOneWaits()) << "nothing is taken from it before";
  EXPECT_TRUE(Check(Restarted()).ok());

  harness_.Step(ProbeFailed{kNode, "connection refused"});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_FALSE(ReplicaOneWaits());
  harness_.Advance(absl::Milliseconds(1));
  bool asked = false;
  for (const Sync& sync : harness_.All<Sync>()) asked |= sync.address == "node1b:7070";
  EXPECT_TRUE(asked) << "what it said was not taken in, and is asked for at once";
}

// The former process may only stand still, and send frames again later.
TEST_F(IdentityTest, TheTokensOfTheFormerProcessAreNoLongerValid) {
  harness_.Step(SyncReceived{Restarted()});
  EXPECT_TRUE(harness_.All<ForgetNode>().empty());
  harness_.Step(ProbeFailed{kNode, "connection refused"});
  EXPECT_EQ(harness_.Only<ForgetNode>().node, kNode);
}

TEST_F(IdentityTest, ARestartedDaemonIsBelievedOnceAnotherProcessAnswersAtItsFormerAddress) {
  harness_.Step(SyncReceived{Restarted()});
  harness_.Step(ProbeAnswered{kNode, kOtherSession});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_FALSE(ReplicaOneWaits());
}

TEST_F(IdentityTest, ARestartedDaemonAtTheSameAddressIsBelievedAtOnce) {
  SyncMessage restarted = Restarted();
  restarted.self.control_address = CoreHarness::AddressOf(1);
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), restarted});
  EXPECT_TRUE(harness_.All<Probe>().empty());
  EXPECT_EQ(KnownSession(), kOtherSession);
}

TEST_F(IdentityTest, ARestartedDaemonIsBelievedAtOnceIfItsFormerProcessIsSilent) {
  harness_.Step(LinkDown{kNode, "reset"});
  harness_.Step(SyncReceived{Restarted()});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_FALSE(ReplicaOneWaits());
}

// Messages of a process that has ended may arrive late.
TEST_F(IdentityTest, AnAnswerToAnEarlierProbeDoesNotShowThatTheFormerProcessLives) {
  harness_.Step(SyncReceived{Restarted()});
  harness_.now += absl::Milliseconds(10);
  SyncMessage again = Restarted();
  again.self.session = kOtherSession + 1;
  harness_.Step(SyncReceived{again});
  EXPECT_TRUE(harness_.All<Probe>().empty()) << "one is open";
  harness_.Step(ProbeAnswered{kNode, 101});
  EXPECT_EQ(harness_.Only<Probe>().node, kNode) << "it began before";
  EXPECT_TRUE(harness_.All<Log>().empty());
  harness_.Step(ProbeFailed{kNode, "connection refused"});
  EXPECT_EQ(KnownSession(), kOtherSession + 1);
}

TEST_F(IdentityTest, AMessageThatIsNoAnswerDoesNotShowItEither) {
  harness_.Step(SyncReceived{Restarted()});
  harness_.now += absl::Milliseconds(10);
  harness_.Step(SyncReceived{From(101, absl::Hours(1))});
  harness_.Step(ProbeFailed{kNode, "connection refused"});
  EXPECT_EQ(harness_.Only<Probe>().node, kNode);
  EXPECT_EQ(KnownSession(), 101u);
  harness_.now += absl::Milliseconds(10);
  harness_.Step(ProbeFailed{kNode, "connection refused"});
  EXPECT_EQ(KnownSession(), kOtherSession);
}

// The former process started earlier. If its late message counted, its successor would end.
TEST_F(IdentityTest, ALateMessageOfAFormerProcessDoesNotCount) {
  SyncMessage restarted = Restarted();
  restarted.self.control_address = CoreHarness::AddressOf(1);
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), restarted});
  ASSERT_EQ(KnownSession(), kOtherSession);
  harness_.Step(SyncReceived{From(101, absl::Hours(1))});
  EXPECT_TRUE(harness_.All<Probe>().empty());
  harness_.Step(SyncReceived{From(3, absl::Milliseconds(1500))});
  EXPECT_EQ(harness_.Only<Probe>().node, kNode) << "it cannot be told which of the two came first";
  harness_.Step(ProbeAnswered{kNode, kOtherSession});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_TRUE(harness_.All<Log>().empty());
  harness_.Step(LinkDown{kNode, "reset"});
  harness_.Step(SyncReceived{From(101, absl::Hours(1))});
  EXPECT_EQ(KnownSession(), kOtherSession) << "nor is it believed while the other is silent";
  EXPECT_TRUE(Check(restarted).ok());
}

// The first sync of the successor comes while a sync to its address is open.
TEST_F(IdentityTest, ASuccessorAtTheSameAddressIsNotSyncedWithTwiceAtOnce) {
  harness_.peers_answer_syncs = false;
  harness_.Advance(absl::Milliseconds(1));
  SyncMessage restarted = Restarted();
  restarted.self.control_address = CoreHarness::AddressOf(1);
  harness_.Step(SyncReceived{restarted});
  harness_.Step(ProbeAnswered{kNode, kOtherSession});
  ASSERT_EQ(KnownSession(), kOtherSession);
  const auto syncs = [this] {
    const std::vector<Sync> all = harness_.All<Sync>();
    return std::count_if(all.begin(), all.end(), [](const Sync& sync) {
      return sync.address == CoreHarness::AddressOf(1);
    });
  };
  harness_.Advance(absl::Milliseconds(100));
  EXPECT_EQ(syncs(), 0) << "one is open";
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), restarted});
  harness_.Advance(absl::Milliseconds(100));
  EXPECT_EQ(syncs(), 1) << "what it said before was not believed";
}

TEST_F(IdentityTest, ACloneIsRefusedAndTheEarlierProcessIsNotDisturbed) {
  harness_.Step(SyncReceived{Restarted()});
  harness_.Step(ProbeAnswered{kNode, 101});
  EXPECT_THAT(harness_.Only<Log>().text, AllOf(HasSubstr("node1b:7070"), HasSubstr("refused")));
  EXPECT_EQ(KnownSession(), 101u);
  EXPECT_TRUE(ReplicaOneWaits());
  const absl::Status refused = Check(Restarted());
  EXPECT_EQ(refused.code(), absl::StatusCode::kAlreadyExists);
  EXPECT_THAT(std::string(refused.message()),
              AllOf(HasSubstr(kNode.ToString()), HasSubstr("daemon at node1:7070"),
                    HasSubstr("node1b:7070"), HasSubstr("delete node_id")));

  // Its later messages are refused, too, without another probe.
  harness_.Step(SyncReceived{Restarted(absl::Seconds(2))});
  EXPECT_TRUE(harness_.All<Probe>().empty());
  EXPECT_TRUE(ReplicaOneWaits());
  const SyncMessage earlier = From(101, absl::Hours(1));
  EXPECT_TRUE(Check(earlier).ok());
  harness_.Step(SyncReceived{earlier});
  EXPECT_EQ(KnownSession(), 101u);
}

TEST_F(IdentityTest, ARefusedCloneIsBelievedOnceTheEarlierProcessIsSilent) {
  harness_.Step(SyncReceived{Restarted()});
  harness_.Step(ProbeAnswered{kNode, 101});
  harness_.Step(LinkDown{kNode, "reset"});
  harness_.Step(SyncReceived{Restarted()});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_TRUE(Check(Restarted()).ok());
}

// A machine stood still, and meanwhile its state directory was moved to another machine.
TEST_F(IdentityTest, AProcessWithASuccessorIsRefusedWhenItComesBack) {
  harness_.Step(LinkDown{kNode, "reset"});
  const SyncMessage successor = Restarted();
  harness_.Step(SyncReceived{successor});
  ASSERT_EQ(KnownSession(), kOtherSession);
  EXPECT_EQ(harness_.core().MakeSync(&successor).your_generation, 1u) << "it hears of its place";

  const SyncMessage former = From(101, absl::Hours(1));
  harness_.Step(SyncReceived{former});
  EXPECT_EQ(KnownSession(), kOtherSession);
  const absl::Status refused = Check(former);
  EXPECT_EQ(refused.code(), absl::StatusCode::kAlreadyExists);
  EXPECT_THAT(std::string(refused.message()), HasSubstr("has taken over while the one at node1"));
  harness_.Step(LinkDown{kNode, "reset"});
  harness_.Step(SyncReceived{former});
  EXPECT_EQ(KnownSession(), kOtherSession) << "nor while its successor is silent for a moment";
}

// Two halves of a mesh meet. One knows the former process, and the other one its successor.
TEST_F(IdentityTest, TheHigherGenerationReplacesTheLowerOne) {
  SyncMessage successor = Restarted();
  successor.generation = 1;
  harness_.Step(SyncReceived{successor});
  harness_.Step(ProbeAnswered{kNode, 101});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_EQ(Check(From(101, absl::Hours(1))).code(), absl::StatusCode::kAlreadyExists);
}

TEST_F(IdentityTest, AnImpossiblyHighGenerationIsNotBelieved) {
  SyncMessage liar = Restarted();
  liar.generation = kGenerationLeapMax + 1;
  harness_.Step(SyncReceived{liar});
  harness_.Step(ProbeAnswered{kNode, 101});
  EXPECT_EQ(KnownSession(), 101u);
}

// This node heard of the clone first, and other nodes heard of the original first. All must decide
// alike.
TEST_F(IdentityTest, TheEarlierProcessReplacesALaterOne) {
  const SyncMessage earlier = From(kOtherSession, absl::Hours(2), "node1b:7070");
  harness_.Step(SyncReceived{earlier});
  harness_.Step(ProbeAnswered{kNode, 101});
  EXPECT_EQ(KnownSession(), kOtherSession);
  EXPECT_TRUE(Check(earlier).ok());
  EXPECT_EQ(Check(From(101, absl::Hours(1))).code(), absl::StatusCode::kAlreadyExists);
}

TEST(MustGo, GivesTheSameOrderOnAllNodes) {
  const absl::Time start = absl::UnixEpoch() + absl::Hours(1);
  const NodeInfo low{NodeId{1, 1}, 5, "a:1", "test"};
  const NodeInfo high{NodeId{1, 1}, 6, "b:1", "test"};
  EXPECT_TRUE(MustGo(low, {1, start + absl::Seconds(2)}, high, {1, start}));
  EXPECT_FALSE(MustGo(low, {1, start}, high, {1, start + absl::Seconds(2)}));
  EXPECT_TRUE(MustGo(low, {1, start}, high, {2, start + absl::Seconds(2)}));
  EXPECT_FALSE(MustGo(low, {2, start + absl::Seconds(2)}, high, {1, start}));
  for (const absl::Duration apart : {absl::ZeroDuration(), absl::Milliseconds(900)}) {
    EXPECT_TRUE(MustGo(high, {1, start}, low, {1, start + apart}));
    EXPECT_FALSE(MustGo(low, {1, start + apart}, high, {1, start}));
  }
}

// --- this node itself ---

TEST_F(IdentityTest, ALaterProcessWithThisNodesIdIsRefused) {
  harness_.Advance(absl::Minutes(1));
  SyncMessage clone = Restarted();
  clone.self.node_id = CoreHarness::NodeOf(0);
  harness_.Step(SyncReceived{clone});
  EXPECT_TRUE(harness_.All<EndDaemon>().empty());
  EXPECT_EQ(Check(clone).code(), absl::StatusCode::kAlreadyExists);
  EXPECT_THAT(harness_.Only<Log>().text, HasSubstr("refused"));
  harness_.Step(SyncReceived{clone});
  EXPECT_TRUE(harness_.All<Log>().empty()) << "told once";
}

TEST_F(IdentityTest, ALaterProcessEndsOnceItMeetsTheEarlierOne) {
  SyncMessage original = From(kOtherSession, absl::Hours(1), "node0b:7070");
  original.self.node_id = CoreHarness::NodeOf(0);
  harness_.Step(SyncReceived{original});
  EXPECT_THAT(harness_.Only<EndDaemon>().reason,
              AllOf(HasSubstr("daemon at node0b:7070"), HasSubstr("delete node_id")));
  EXPECT_TRUE(Check(original).ok());
  harness_.Step(SyncReceived{original});
  EXPECT_TRUE(harness_.All<EndDaemon>().empty()) << "once";
}

TEST_F(IdentityTest, AProcessTakesTheGenerationThatOthersReport) {
  SyncMessage answer = From(101, absl::Hours(1));
  answer.sequence = 99;
  answer.your_generation = 6;
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), answer});
  EXPECT_EQ(harness_.core().MakeSync().generation, 6u);
  EXPECT_EQ(harness_.Only<KeepGeneration>().generation, 6u);
  for (const uint64_t no : {uint64_t{0}, uint64_t{5}, ~uint64_t{0}}) {
    ++answer.sequence;
    answer.your_generation = no;
    harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), answer});
    EXPECT_TRUE(harness_.All<KeepGeneration>().empty()) << no;
  }
}

TEST_F(IdentityTest, ALateMessageOfThisNodesFormerProcessIsNoClone) {
  SyncMessage former = From(kOtherSession, absl::Hours(1), CoreHarness::AddressOf(0));
  former.self.node_id = CoreHarness::NodeOf(0);
  harness_.Step(SyncReceived{former});
  EXPECT_TRUE(harness_.All<EndDaemon>().empty());
}

TEST_F(IdentityTest, AnAnswerOfThisNodeToItselfIsNoClone) {
  SyncMessage own = harness_.core().MakeSync();
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(0), own});
  EXPECT_TRUE(harness_.actions.empty());
}

TEST_F(IdentityTest, AProcessThatIsRefusedEnds) {
  harness_.Step(SyncRefused{CoreHarness::AddressOf(2), "node_id is another's"});
  EXPECT_EQ(harness_.Only<EndDaemon>().reason, "node_id is another's");
}

// The message of one peer must not end a daemon whose trainers train.
TEST(IdentityOfActiveTest, ADaemonThatIsRefusedRunsOnWhileItsTrainersTrain) {
  CoreHarness harness;
  harness.StartRun(1);
  harness.Step(SyncRefused{CoreHarness::AddressOf(1), "node_id is another's"});
  EXPECT_TRUE(harness.All<EndDaemon>().empty());
  EXPECT_THAT(harness.Only<Log>().text, HasSubstr("goes on"));
  harness.Step(SyncRefused{CoreHarness::AddressOf(1), "node_id is another's"});
  EXPECT_TRUE(harness.actions.empty()) << "told once";
  harness.Step(TrainerGone{CoreHarness::kAttach});
  harness.Step(SyncRefused{CoreHarness::AddressOf(1), "node_id is another's"});
  EXPECT_EQ(harness.All<EndDaemon>().size(), 1u);
}

}  // namespace
}  // namespace weightmesh::identity_test
