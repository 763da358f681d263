// Tests FindBottlenecks, which names what limits a run. Each test describes the timings that the
// replicas report, and checks which machine and cause are blamed. The bounded history of the loss
// is tested, too.
//
// A Pace holds one replica's timings. The result has a *finding*, the text that the user sees, and
// a *cure*, what to change. With local_steps="auto", replicas merge their updates into a shared
// *global model* in the background. These fields of a Pace matter most:
// - Each `_share` is a fraction of the time: waiting for weights, in the script's collectives,
//   encoding updates, or as an *owner*, which combines the updates for a part of the global model.
//   A loss of time counts from a share of 0.1 and 2 ms a step on, and an owner is busy from 0.7 on.
// - `local_steps` are the steps between two syncs of a weight, or 0 for gossip without a global
//   model. More than 4 count as rare syncs. `encoding_steps` and `cap_steps` are the least values
//   that the encoding time and the user's bandwidth limit allow.
// - `slow_node` names the peer that receives much more slowly than the others: 1 to 3 for a to c.
#include "daemon/core/progress/bottleneck.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "daemon/core/progress/loss_history.h"

namespace weightmesh {
namespace {

// Three machines that make four steps a second, and sync a global model every second step.
class BottleneckTest : public ::testing::Test {
 protected:
  BottleneckTest() {
    for (const char* name : {"a", "b", "c"}) {
      replicas_.push_back({NodeId{1, replicas_.size() + 1},
                           name,
                           {.steps = 40,
                            .steps_per_second = 4,
                            .local_steps = 2,
                            .encoding_steps = 2,
                            .best_link_rate = 1e5}});
    }
  }
  void SetAll(float Pace::*field, float value) {
    for (PacedReplica& each : replicas_) each.pace.*field = value;
  }
  Pace& c() { return replicas_[2].pace; }
  std::string ExpectBottleneck(Bottleneck::Kind kind, const std::string& machine) {
    const Bottleneck found = FindBottlenecks(replicas_).front();
    EXPECT_EQ(found.kind, kind) << found.finding;
    EXPECT_EQ(found.machine, machine) << found.finding;
    EXPECT_TRUE(kind <= Bottleneck::kNone || !found.cure.empty());
    return found.finding;
  }

  std::vector<PacedReplica> replicas_;
};

TEST_F(BottleneckTest, AHealthyRunHasNoneAndAnUnmeasuredOneIsUnknown) {
  ExpectBottleneck(Bottleneck::kNone, "");
  c() = {};  // as from an earlier release
  ExpectBottleneck(Bottleneck::kNone, "");
  SetAll(&Pace::steps_per_second, 0);
  ExpectBottleneck(Bottleneck::kUnknown, "");
}

TEST_F(BottleneckTest, OldFiguresOfTheOthersDoNotBlameATrainerThatPausesWithThem) {
  c() = {.run_step = 60};
  c().idle_seconds = 20;
  // At its reported speed, a would have gained 80 steps during c's pause.
  replicas_[0].pace.run_step = 62;
  ExpectBottleneck(Bottleneck::kUnknown, "");
  replicas_[0].pace.run_step = 140;
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
}

TEST_F(BottleneckTest, ATrainerForWhichOthersWaitGoesBeforeRareSyncs) {
  SetAll(&Pace::local_steps, 20);
  SetAll(&Pace::wait_share, 0.6);
  ExpectBottleneck(Bottleneck::kLink, "");
  c().wait_share = 0;
  // Every step takes 250 ms, of which the others work for 40 %.
  constexpr char kText[] =
      "limited by a slow trainer on c: its step takes 250 ms instead of 100, and the others wait "
      "60 % of the time";
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kSlowTrainer, "c"), kText);
  replicas_.erase(replicas_.begin());
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kSlowTrainer, "c"), kText) << "of two";
}

TEST_F(BottleneckTest, ASlightlySlowTrainerIsNoSlowLink) {
  replicas_[0].pace.wait_share = replicas_[1].pace.wait_share = 0.15;
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
  c().owner_share = 0.9;
  ExpectBottleneck(Bottleneck::kOwner, "c");
}

// No trainer waits here, so c is blamed only if its slowness explains the sync interval.
TEST_F(BottleneckTest, ATrainerThatSkipsStepsComesAfterThem) {
  c().steps_per_second = 1;
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
  SetAll(&Pace::local_steps, 8);  // the owners wait for its updates
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
  SetAll(&Pace::local_steps, 30);
  ExpectBottleneck(Bottleneck::kLink, "");
}

TEST_F(BottleneckTest, OneTrainerHangsOrAllPause) {
  c() = {.steps = 40, .idle_seconds = 30};
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
  replicas_[1].pace = c();
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kUnknown, ""), "most trainers have made no step for 30 s");
}

TEST_F(BottleneckTest, CollectivesAreToBlameOnlyIfAllWaitInThem) {
  SetAll(&Pace::collective_share, 0.5);
  ExpectBottleneck(Bottleneck::kCollectives, "");
  c().collective_share = 0.01;
  ExpectBottleneck(Bottleneck::kSlowTrainer, "c");
  SetAll(&Pace::steps_per_second, 1000);  // half a millisecond is not worth a line
  ExpectBottleneck(Bottleneck::kNone, "");
}

TEST_F(BottleneckTest, RareSyncsHaveTheCauseThatExplainsThem) {
  SetAll(&Pace::local_steps, 20);
  SetAll(&Pace::cap_steps, 5);
  SetAll(&Pace::encoding_steps, 6);
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kLink, ""),
            "limited by the links: a weight syncs every 20 steps");
  c().owner_share = 0.9;
  ExpectBottleneck(Bottleneck::kOwner, "c");
  c().encoding_steps = 18;
  ExpectBottleneck(Bottleneck::kEncoding, "c");
  SetAll(&Pace::cap_steps, 19);
  ExpectBottleneck(Bottleneck::kBandwidthCap, "");
}

// The median interval counts, unless most reports are from less than half of the newest step.
TEST_F(BottleneckTest, FiguresOfTheFirstStepsDoNotHideRareSyncs) {
  replicas_[0].pace.run_step = replicas_[1].pace.run_step = 3;
  c().local_steps = 40;
  c().run_step = 40;
  ExpectBottleneck(Bottleneck::kLink, "");
  replicas_[0].pace.run_step = 38;
  ExpectBottleneck(Bottleneck::kNone, "");
}

// A *starved* daemon waits so long for a processor that its messages are delayed.
TEST_F(BottleneckTest, AStarvedDaemonIsNoSlowLink) {
  c().is_starved = true;
  ExpectBottleneck(Bottleneck::kNone, "");
  SetAll(&Pace::local_steps, 20);
  ExpectBottleneck(Bottleneck::kOwner, "c");
  replicas_[0].pace.is_starved = true;
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kOwner, ""),
            "limited by the processors: a weight syncs every 20 steps");
}

TEST_F(BottleneckTest, NamesALinkThatIsSlowInEitherDirection) {
  replicas_[0].is_left_out = true;  // of most exchanges, because of its slow link
  ExpectBottleneck(Bottleneck::kLink, "a");
  SetAll(&Pace::local_steps, 20);
  c().best_link_rate = 1e4;
  c().slow_node = 2;
  ExpectBottleneck(Bottleneck::kLink, "c");
  replicas_[0].pace.slow_node = 2;
  ExpectBottleneck(Bottleneck::kLink, "b");
}

TEST_F(BottleneckTest, GossipLosesTimeToWaitsOrToPasses) {
  SetAll(&Pace::local_steps, 0);
  ExpectBottleneck(Bottleneck::kNone, "");
  SetAll(&Pace::wait_share, 0.2);
  ExpectBottleneck(Bottleneck::kLink, "");
  SetAll(&Pace::encoding_share, 0.3);
  ExpectBottleneck(Bottleneck::kEncoding, "");
}

TEST_F(BottleneckTest, IdleLinksAreNotBlamedForRareSyncs) {
  SetAll(&Pace::local_steps, 20);
  for (PacedReplica& each : replicas_) each.pace.link_load = {.busy_share = 0.1};
  ExpectBottleneck(Bottleneck::kNone, "");
  SetAll(&Pace::wait_share, 0.3);
  ExpectBottleneck(Bottleneck::kUnknown, "");
  c().link_load = {.busy_share = 0.9};
  ExpectBottleneck(Bottleneck::kLink, "");
}

// The same machines under --ddp, with two ranks each.
class DdpBottleneckTest : public BottleneckTest {
 protected:
  DdpBottleneckTest() {
    for (uint32_t k = 0; k < replicas_.size(); ++k) {
      replicas_[k].pace.ranks = {.first = 2 * k, .count = 2, .step_seconds = 0.25};
      replicas_[k].pace.activity = TrainerActivity::kWorking;
    }
  }
  // Reports 30 s in which each machine has run its script (s), waited (w) or averaged (a). There is
  // one letter for each machine.
  void Pause(const std::string& letters) {
    for (size_t k = 0; k < letters.size(); ++k) {
      Pace& pace = replicas_[k].pace;
      pace.activity = static_cast<TrainerActivity>(std::string("?swa").find(letters[k]));
      pace.activity_seconds = pace.idle_seconds = 30;
      pace.steps_per_second = 0;
    }
  }
  std::string Blamed() const {
    std::string machines;
    for (const Bottleneck& found : FindBottlenecks(replicas_)) machines += found.machine;
    return machines;
  }
  void SetLoads(LinkLoad of_others, LinkLoad of_c) {
    for (PacedReplica& each : replicas_) each.pace.link_load = of_others;
    c().link_load = of_c;
  }

  // A link is busy while sent data is unconfirmed. `busy_share` is that fraction of all time, and
  // `awaited_share` that of the time in which the trainer waits.
  static constexpr LinkLoad kFast = {.awaited_share = 0.1, .best_rate = 1e6};
  static constexpr LinkLoad kSlow = {.busy_share = 1, .awaited_share = 0.9, .best_rate = 1e4};
  static constexpr LinkLoad kSlowToC = {.awaited_share = 0.9, .best_rate = 1e6, .slow_node = 3};
};

TEST_F(DdpBottleneckTest, NamesTheMachinesForWhichTheOthersWait) {
  for (const auto& [activities, blamed] :
       std::vector<std::pair<std::string, std::string>>{{"sww", "a"},
                                                        {"wss", "bc"},
                                                        {"waw", "b"},
                                                        {"sss", ""},
                                                        {"ssa", ""},
                                                        {"aaa", ""},
                                                        {"www", ""},
                                                        {"ww?", ""},
                                                        {"?ws", "c"}}) {
    Pause(activities);
    EXPECT_EQ(Blamed(), blamed) << activities;
  }
  EXPECT_EQ(ExpectBottleneck(Bottleneck::kSlowTrainer, "c"),
            "limited by a stalled trainer on c (ranks 4 to 5): it has made no step for 30 s, and "
            "the others wait for it");
}

TEST_F(DdpBottleneckTest, ALongStepOrTheEndOfACommonEvaluationIsNoStall) {
  Pause("wss");
  replicas_[0].pace.activity_seconds = 3;
  EXPECT_EQ(Blamed(), "");
  Pause("wws");
  c().ranks.step_seconds = 40;
  EXPECT_EQ(Blamed(), "");
}

TEST_F(DdpBottleneckTest, AMachineThatHasTimedOutHidesNoOtherFinding) {
  Pause("s");
  replicas_[0].pace.ranks.have_timed_out = true;
  c().collective_share = 0.5;
  EXPECT_EQ(Blamed(), "b");
}

TEST_F(DdpBottleneckTest, BlamesALinkOnlyIfItIsBusyAndSlow) {
  SetAll(&Pace::collective_share, 0.6);
  for (const char* activities : {"", "aaa", "wwa", "www"}) {
    SCOPED_TRACE(activities);
    Pause(activities);
    SetLoads(kFast, kSlow);
    EXPECT_THAT(ExpectBottleneck(Bottleneck::kLink, "c"),
                ::testing::HasSubstr("all machines wait for it"));
    SetLoads(kSlowToC, kFast);
    ExpectBottleneck(Bottleneck::kLink, "c");
    SetLoads(kSlow, kSlow);
    ExpectBottleneck(Bottleneck::kCollectives, "");
    SetLoads(kFast, {.busy_share = 1, .awaited_share = 0.1, .best_rate = 1e4});
    ExpectBottleneck(Bottleneck::kCollectives, "");
  }
}

TEST_F(DdpBottleneckTest, NamesBothEndsOfTheOnlyLink) {
  SetAll(&Pace::collective_share, 0.6);
  SetLoads(kFast, kSlow);
  replicas_.erase(replicas_.begin());
  EXPECT_THAT(ExpectBottleneck(Bottleneck::kCollectives, ""),
              ::testing::HasSubstr("link between b and c"));
}

TEST_F(DdpBottleneckTest, FindsASlowLinkBesideASlowTrainer) {
  SetAll(&Pace::collective_share, 0.8);
  SetLoads(kSlowToC, kSlow);
  replicas_[1].pace.collective_share = 0.3;
  EXPECT_EQ(Blamed(), "bc");
  replicas_[1].pace.collective_share = 0.6;
  EXPECT_EQ(Blamed(), "cb");
  replicas_[1].pace.collective_share = 0;
  EXPECT_EQ(Blamed(), "b") << "the link is busy only in the background";
}

// The NaN and each step's second finite loss are ignored. The 1,024 steps make 256 points of four,
// so the first point is at step 2.5.
TEST(LossHistory, KeepsMeansOfEqualStretches) {
  LossHistory history;
  for (int step = 1; step <= 1024; ++step) {
    for (const double loss : {std::nan(""), step % 2 == 0 ? 3.0 : 1.0, 99.0})
      history.Add({static_cast<double>(step), loss});
  }
  ASSERT_EQ(history.points().size(), 256U);
  double step = -1.5;
  for (const LossPoint& point : history.points()) {
    EXPECT_DOUBLE_EQ(point.step, step += 4);
    EXPECT_DOUBLE_EQ(point.loss, 2);
  }
}

}  // namespace
}  // namespace weightmesh
