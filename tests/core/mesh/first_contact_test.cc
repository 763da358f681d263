// Tests when a daemon warns about a peer that it cannot call. A new node behind NAT is unreachable
// until a route to it is found, so the first failures must not alarm the user.
//
// CoreHarness feeds events to the daemon's real decision logic, in virtual time. A *sync* is the
// periodic message in which daemons tell each other their state. A node is *silent* while syncs to
// it fail, and a *link* is the connection that carries weights.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "absl/strings/match.h"
#include "daemon/core/mesh/membership.h"
#include "tests/core/sample_nodes.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using ::testing::ElementsAre;
using ::testing::Field;
using ::testing::HasSubstr;
using ::testing::IsEmpty;
using testing_support::CoreHarness;

class FirstContactTest : public testing::Test {
 protected:
  FirstContactTest() { harness_.Step(SyncReceived{Message()}); }

  SyncMessage Message() {
    return harness_.MessageOf(1, ReplicaState::kWaiting, /*replicas=*/{1}, /*started=*/false);
  }

  // Lets every sync with node 1 fail for `seconds`. Returns the warnings that call it silent.
  std::vector<std::string> FailSyncs(int seconds) {
    std::vector<std::string> warnings;
    for (int k = 0; k < seconds; ++k) {
      harness_.Advance(absl::Seconds(1));
      harness_.Step(SyncFailed{CoreHarness::AddressOf(1), "no route"});
      for (const Log& log : harness_.All<Log>()) {
        const bool counts =
            log.level == LogLevel::kWarning && absl::StrContains(log.text, "silent");
        if (counts) warnings.push_back(log.text);
      }
    }
    return warnings;
  }

  CoreHarness harness_;
};

// A new node's silence causes no warning for kFirstSilenceExcused, which is 10 s.
TEST_F(FirstContactTest, ANewNodeIsAvoidedAtOnceAndReportedOnlyIfItStaysSilent) {
  EXPECT_THAT(FailSyncs(4), IsEmpty());
  EXPECT_FALSE(harness_.core().Topology(harness_.now, "").nodes.at(1).reachable);
  EXPECT_THAT(FailSyncs(10), ElementsAre(HasSubstr("node1:7070 is silent: no route")));
  EXPECT_THAT(FailSyncs(60), IsEmpty());
}

TEST_F(FirstContactTest, ANodeThatHasAnsweredIsReportedAtOnce) {
  harness_.Step(SyncAnswered{CoreHarness::AddressOf(1), Message()});
  EXPECT_THAT(FailSyncs(2), ElementsAre(HasSubstr("is silent: no route")));
}

TEST_F(FirstContactTest, AFailedLinkToANewNodeIsAWarningOnlyLater) {
  const LinkFailed failure{CoreHarness::NodeOf(1), "no route"};
  harness_.Step(failure);
  harness_.Step(failure);
  EXPECT_THAT(harness_.All<Log>(), ElementsAre(Field(&Log::level, LogLevel::kInfo)));
  harness_.Advance(kFirstSilenceExcused);
  harness_.Step(failure);
  EXPECT_THAT(harness_.All<Log>(), ElementsAre(Field(&Log::level, LogLevel::kWarning)));
}

TEST_F(FirstContactTest, ALinkIsAWarningOnlyIfItFailsTwiceInARow) {
  const auto fail = [this] {
    harness_.Step(LinkFailed{CoreHarness::NodeOf(1), "Deadline Exceeded"});
    return harness_.All<Log>().at(0).level;
  };
  harness_.Advance(kFirstSilenceExcused);
  EXPECT_EQ(fail(), LogLevel::kInfo);
  harness_.Step(LinkReady{CoreHarness::NodeOf(1), 101});
  EXPECT_EQ(fail(), LogLevel::kInfo);
  EXPECT_EQ(fail(), LogLevel::kWarning);
}

// A daemon with at least 12 peers whose own timers are late is overloaded itself, and so does not
// blame a silent peer at once. EndExcuse returns true when such a grace period has run out.
TEST(Silence, IsExcusedForTwoMinutesOnlyInABusyCrowd) {
  using testing_support::From;
  for (const auto& [peers, late_ms] : {std::pair(12, 20), std::pair(11, 20), std::pair(12, 0)}) {
    absl::Time now = absl::UnixEpoch();
    Membership membership({.self = testing_support::Info(0),
                           .seeds = {},
                           .sync_interval = absl::Seconds(1),
                           .nodes_max = 100},
                          now);
    for (int k = 1; k <= peers; ++k) membership.Learn(now, From(k));
    for (int k = 0; k < 20; ++k) membership.TimerWasLate(absl::Milliseconds(late_ms));
    now += absl::Hours(1);
    const NodeId node = From(1).self.node_id;
    ASSERT_TRUE(membership.MarkSilent(now, node, "Deadline Exceeded"));
    EXPECT_FALSE(membership.EndExcuse(now + absl::Seconds(119), node));
    EXPECT_EQ(membership.EndExcuse(now + absl::Seconds(120), node), peers == 12 && late_ms != 0);
  }
}

}  // namespace
}  // namespace weightmesh
