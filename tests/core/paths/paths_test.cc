// Tests how a link chooses and retries its transports, how a relay limits its rate, and how
// Membership tells apart two daemons with the same private address.
//
// A *link* is the connection to one peer, and a *path* is a transport for it: RDMA, TCP or the gRPC
// stream. A *trial* tests whether a path really carries data. A *relay* is a daemon that forwards
// traffic for two that cannot reach each other.
#include <gtest/gtest.h>

#include <vector>

#include "daemon/core/base/hash.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/core/paths/link_plan.h"
#include "daemon/core/paths/path_choice.h"
#include "daemon/core/paths/relay_pace.h"

namespace weightmesh {
namespace {

// A ByPath lists RDMA, TCP and the stream, in this order.
constexpr ByPath<bool> kAllPaths{{true, true, true}};
constexpr absl::Duration kTrialPullTimeout = absl::Seconds(3);

// One link in virtual time, with a request every 100 ms. Trials over a dead path hang.
class PathWorld {
 public:
  explicit PathWorld(ByPath<bool> allowed) : choice(allowed) {}

  void Run(absl::Duration time, bool is_used = true) {
    for (const absl::Time end = now + time; now < end; now += absl::Milliseconds(100)) {
      if (is_used) choice.Asked(now);
      if (is_used && carries[choice.best()]) choice.Answered(now, choice.best());
      while (const auto step = choice.Next(now)) Take(*step);
      EXPECT_GT(choice.next_deadline(), now);
    }
  }

  absl::Time now = absl::UnixEpoch();
  PathChoice choice;
  ByPath<bool> carries = kAllPaths;
  bool peer_lives = true;
  ByPath<int> trials;

 private:
  void Take(const PathChoice::Step& step) {
    using Outcome = PathChoice::Outcome;
    if (step.kind == PathChoice::Step::kGiveUpTrial) {
      return choice.TrialEnded(now, step.path, Outcome::kFailed);
    }
    ++trials[step.path];
    if (!peer_lives) return choice.TrialEnded(now, step.path, Outcome::kPeerSilent);
    choice.TrialPulls(now, step.path, kTrialPullTimeout);
    if (carries[step.path]) choice.TrialEnded(now, step.path, Outcome::kCarried);
  }
};

TEST(PathChoice, AHealthyLinkHasOneTrial) {
  PathWorld world(kAllPaths);
  world.Run(absl::Minutes(5));
  EXPECT_EQ(world.choice.best(), DataPath::kRdma);
  EXPECT_EQ(world.trials, (ByPath<int>{{1, 0, 0}}));
}

TEST(PathChoice, ADeadPathIsNeverUsedAndIsTriedEverMoreRarely) {
  PathWorld world(kAllPaths);
  world.carries[DataPath::kRdma] = false;
  world.Run(absl::Seconds(1));
  EXPECT_EQ(world.choice.best(), DataPath::kStream);
  EXPECT_FALSE(world.choice.is_settled());
  world.Run(kTrialPullTimeout);
  EXPECT_EQ(world.choice.best(), DataPath::kTcp);
  world.Run(absl::Minutes(10));
  // The pause between trials doubles up to kTrialPauseMax.
  constexpr int kShorterPauses = 6;  // 1, 2, 4, 8, 16 and 32 s
  EXPECT_LE(world.trials[DataPath::kRdma], kShorterPauses + absl::Minutes(10) / kTrialPauseMax);

  const ByPath<int> before = world.trials;
  world.Run(absl::Minutes(10), /*is_used=*/false);
  EXPECT_LE(world.trials[DataPath::kRdma], before[DataPath::kRdma] + 1) << "the link is idle";
}

TEST(PathChoice, APausedDaemonIsNoFaultOfThePath) {
  PathWorld world(kAllPaths);
  world.Run(absl::Seconds(1));
  world.peer_lives = false;
  world.carries = {};
  world.Run(absl::Seconds(30));
  EXPECT_EQ(world.choice.best(), DataPath::kRdma);
}

// A trial's request may be queued behind weights. So each answer over the path restarts the trial's
// timeout.
TEST(PathChoice, ATrialMayWaitBehindSegments) {
  PathChoice choice(kAllPaths);
  absl::Time now = absl::UnixEpoch();
  choice.Wanted();
  ASSERT_TRUE(choice.Next(now).has_value());
  choice.TrialPulls(now, DataPath::kRdma, kTrialPullTimeout);
  for (int k = 0; k < 10; ++k) {
    now += absl::Seconds(2);
    choice.Answered(now, DataPath::kRdma);
    EXPECT_FALSE(choice.Next(now).has_value());
  }
  const auto step = choice.Next(now + kTrialPullTimeout);
  ASSERT_TRUE(step.has_value());
  EXPECT_EQ(step->kind, PathChoice::Step::kGiveUpTrial);
}

TEST(PathChoice, WhateverHappenedTheBestPathThatCarriesIsTakenInTheEnd) {
  for (uint64_t seed = 1; seed <= 100; ++seed) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    const ByPath<bool> allowed{{random.Below(2) == 0, random.Below(2) == 0, true}};
    PathWorld world(allowed);
    for (int change = 0; change < 6; ++change) {
      world.carries = {{random.Below(2) == 0, random.Below(2) == 0, true}};
      if (random.Below(3) == 0) world.choice.Broke(world.now, world.choice.best());
      world.Run(absl::Seconds(20 * random.Unit()));
      ASSERT_TRUE(allowed[world.choice.best()]);
    }
    // RDMA and TCP may each have to fall silent and fail a trial.
    constexpr absl::Duration kMargin = absl::Seconds(2);
    world.Run(2 * (kPathSilenceMax + kTrialPullTimeout) + kMargin);
    EXPECT_TRUE(world.carries[world.choice.best()]);
    world.Run(kTrialPauseMax);
    EXPECT_EQ(world.choice.best(), *std::ranges::find_if(kDataPaths, [&](DataPath path) {
                return allowed[path] && world.carries[path];
              }));
  }
}

TEST(LinkPlan, BothDaemonsMustOfferAPathAndFit) {
  // An offer has a `problem` if its daemon cannot use that path. `unfit` returns why the peer's
  // `traits` rule a path out, or "" if they do not.
  ByPath<PathOffer> own;
  ByPath<PathOffer> theirs;
  theirs[DataPath::kRdma].problem = "no device";
  theirs[DataPath::kTcp].traits = "old";
  const auto unfit = [](DataPath, absl::string_view traits) { return std::string(traits); };
  EXPECT_EQ(DescribeProblems(PlanLink(own, theirs, unfit)),
            "not rdma: the other daemon says: no device. not tcp: old");
  own[DataPath::kRdma].problem = "no memory";
  EXPECT_EQ(PlanLink(own, theirs, unfit)[DataPath::kRdma], "no memory");
}

TEST(RelayPace, AllFlowsTogetherKeepTheRateAndAProbeDoesNotWaitForThem) {
  constexpr double kRate = 1e6;  // bytes a second
  constexpr uint64_t kFrame = 65536;
  RelayPace pace(kRate);
  const absl::Time start = absl::UnixEpoch();
  std::vector<absl::Time> next(5, start);  // when each bulk flow may send again
  double passed = 0;
  absl::Time now = start;
  while (now < start + absl::Seconds(100)) {
    absl::Time& first = *std::ranges::min_element(next);
    now = std::max(now, first);
    // Passed takes the bytes and the number of flows, and returns when this flow may send again.
    first = pace.Passed(now, kFrame, next.size() + 1);
    passed += kFrame;
  }
  EXPECT_NEAR(passed / 100, kRate, 0.01 * kRate);
  // The probe is a sixth flow. Its 200 bytes take 1.2 ms at a sixth of the rate.
  EXPECT_LT(pace.Passed(now, 200, next.size() + 1) - now, absl::Milliseconds(2));
}

TEST(SharedAddress, ASyncConcernsOnlyTheNodeThatWasCalled) {
  const absl::Time now = absl::UnixEpoch();
  const std::string address = "192.168.1.2:7473";
  const auto node_at_address = [&](uint64_t id) {
    return NodeInfo{.node_id = {id, id}, .session = id, .control_address = address, .version = ""};
  };
  Membership membership(
      {.self = node_at_address(1), .seeds = {}, .sync_interval = absl::Seconds(1)}, now);
  const NodeInfo first = node_at_address(2);
  const NodeInfo second = node_at_address(3);
  membership.Meet(now, first);
  membership.Meet(now, second);
  Actions actions;
  membership.Tick(now, &actions);
  ASSERT_EQ(actions.size(), 2U);
  // The first node's answer displaces nobody, and the failed call blames only the second node.
  EXPECT_TRUE(membership.SyncAnswered(now, address, first, first.node_id).empty());
  EXPECT_EQ(membership.SyncFailed(now, address, second.node_id), std::vector{second.node_id});
}

}  // namespace
}  // namespace weightmesh
