// The parts of a course: the choice of a sync interval, the pace of a replica, and the loss's
// curve.
#include "client/src/course/interval_choice.h"

#include <gtest/gtest.h>

#include <cmath>
#include <functional>
#include <limits>
#include <random>
#include <vector>

#include "client/src/course/loss_curve.h"
#include "client/src/course/pace.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTenFragments = 10;
constexpr uint64_t kReplicas = 4;
constexpr IntervalLimits kFreeLimits = {3, 1000, 1, 2};

// The interval of each of the first `steps` steps. The choice goes through its word in every step.
std::vector<SyncInterval> IntervalsOf(const std::function<double(uint64_t step)>& need,
                                      uint64_t steps) {
  uint64_t word = IntervalChoice::First(0, kTenFragments, /*is_free=*/true, kReplicas).word();
  std::vector<SyncInterval> intervals;
  for (uint64_t step = 0; step < steps; ++step) {
    IntervalChoice choice(word, kTenFragments);
    choice.Advance(step, kFreeLimits);
    choice.ReportNeed(need(step) / 10, step, kReplicas);  // of a replica on a faster link
    choice.ReportNeed(need(step), step, kReplicas);
    choice.ReportNeed(need(step) / 10, step, kReplicas);
    EXPECT_GE(choice.word(), word) << "a word may only grow";
    word = choice.word();
    intervals.push_back(choice.interval());
  }
  return intervals;
}

TEST(IntervalChoiceTest, TheSlowestLinkDecides) {
  const std::vector<std::pair<double, SyncInterval>> cases = {
      {0.001, {3}}, {0.19, {5}}, {0.3, {10}},     {0.7, {20}},
      {1.05, {30}}, {2.5, {60}}, {4, {50, true}}, {1e9, {1000, true}}};
  for (const auto& [need, interval] : cases) {
    EXPECT_EQ(IntervalsOf([fixed = need](uint64_t) { return fixed; }, 100).back(), interval)
        << need;
  }
}

TEST(IntervalChoiceTest, TheReportSaysHowManyPeersTheRunHas) {
  for (const auto& [peers, local_steps] : {std::pair(1, 10U), {2, 20}, {4, 20}}) {
    IntervalChoice reported = IntervalChoice::First(0, kTenFragments, /*is_free=*/true, kReplicas);
    reported.ReportNeed(0.7, 4, kReplicas, peers);
    IntervalChoice choice(reported.word(), kTenFragments);
    choice.Advance(choice.until(), kFreeLimits);
    EXPECT_EQ(choice.interval(), SyncInterval{local_steps}) << peers;
  }
}

TEST(IntervalChoiceTest, FollowsALinkThatChanges) {
  const std::vector<SyncInterval> intervals =
      IntervalsOf([](uint64_t step) { return step >= 300 && step < 1200 ? 8 : 0.3; }, 2000);
  for (uint64_t step = 0; step < intervals.size(); ++step) {
    if (step < 300 || step >= 1400) {
      EXPECT_EQ(intervals[step], SyncInterval{10}) << step;
    } else if (step >= 320 && step < 1200) {
      EXPECT_EQ(intervals[step], (SyncInterval{90, true})) << step;
    }
  }
}

TEST(IntervalChoiceTest, NoiseDoesNotChangeTheIntervalAgainAndAgain) {
  for (uint64_t seed = 0; seed < 20; ++seed) {
    std::mt19937_64 chance(seed);
    const double mean = static_cast<double>(1 + seed % 5) / 2.1;  // two peers just fill the steps
    const std::vector<SyncInterval> intervals = IntervalsOf(
        [&](uint64_t) { return mean * (0.95 + static_cast<double>(chance() % 100) / 1000); }, 1500);
    int changes = 0;
    for (size_t k = 1; k < intervals.size(); ++k)
      changes += intervals[k] != intervals[k - 1] ? 1 : 0;
    EXPECT_LE(changes, 3) << seed;
  }
}

TEST(IntervalChoiceTest, AReplicaThatChoosesLateMakesTheSameWord) {
  IntervalChoice early = IntervalChoice::First(0, kTenFragments, /*is_free=*/false, kReplicas);
  early.ReportNeed(0.7, 15, kReplicas);
  IntervalChoice late = early;
  for (uint64_t step = 30; step <= 95; ++step) early.Advance(step, kFreeLimits);
  late.Advance(95, kFreeLimits);
  EXPECT_EQ(late.word(), early.word());
  EXPECT_EQ(late.until(), 110u);
}

TEST(IntervalChoiceTest, TheWordKeepsItsEncoding) {
  IntervalChoice choice = IntervalChoice::First(100, kTenFragments, /*is_free=*/false, kReplicas);
  choice.ReportNeed(1, 115, kReplicas);
  EXPECT_EQ(choice.word(), uint64_t{130} << 24 | 3 << 13 | 320);
}

TEST(IntervalChoiceTest, ThePassesGetATwentiethOfTheTime) {
  EXPECT_DOUBLE_EQ(StrideNeeded(/*transfer=*/0.1, /*passes=*/0.2, kTenFragments, 4), 4);
  EXPECT_DOUBLE_EQ(StrideNeeded(30, 0.2, kTenFragments, 4), 30);
  EXPECT_DOUBLE_EQ(StrideNeeded(0.1, 50, kTenFragments, 4), 9);  // the loss matters, too
  // Two rounds in a step cost two passes and one transfer.
  EXPECT_DOUBLE_EQ(StrideNeeded(0.03, 0.01, kTenFragments, 4), 0.5);
}

TEST(IntervalChoiceTest, ManyReplicasPayMoreOnlyForSeveralRoundsInAStep) {
  EXPECT_DOUBLE_EQ(StrideNeeded(/*transfer=*/0, /*passes=*/0.08, kTenFragments, 4), 1.6);
  EXPECT_DOUBLE_EQ(StrideNeeded(0, 0.08, kTenFragments, 1000), 0.4);
  EXPECT_DOUBLE_EQ(StrideNeeded(0, 0.15, kTenFragments, 1000), 3);
}

TEST(PaceTest, OnePauseIsNoSlownessAndAFastReplicaThatLeftIsForgotten) {
  Pace pace(30);
  uint64_t word = 0;
  for (uint64_t round = 1; round < 18; ++round) {
    word = std::max(word, pace.Add(round == 3 ? 500 : 30, 30, 1, 30 * round));
    if (round == 5) word += 8;  // another replica is twice as fast
    EXPECT_EQ(pace.Share(word), round >= 5 && round < 16 ? 15u : 30u) << round;
  }
}

TEST(LossCurveTest, TheEndOfTheSteepPartFollowsTheCurve) {
  const auto falling = [](double step, double length) { return 2 + 3 * std::exp(-step / length); };
  struct Case {
    const char* name;
    std::function<double(double step)> loss;
    uint64_t first;
    uint64_t last;
  };
  const std::vector<Case> cases = {
      {"short", [&](double step) { return falling(step, 30); }, 200, 200},
      {"long", [&](double step) { return falling(step, 1000); }, 3000, 6000},
      {"negative", [&](double step) { return falling(step, 100) - 9; }, 300, 600},
      {"flat", [](double) { return 2; }, 1000, 1000},
      {"flat at first", [&](double step) { return falling(std::max(step - 400, 0.0), 30); }, 800,
       1800},
      {"overflows",
       [&](double step) {
         return std::fmod(step, 50) != 0 ? falling(step, 30)
                                         : std::numeric_limits<double>::infinity();
       },
       200, 210}};
  for (const Case& each : cases) {
    std::mt19937_64 chance(each.first);
    LossCurve curve;
    uint64_t step = 0;
    do {
      const double noise = static_cast<double>(chance() % 175) / 1000 - 0.087;
      curve.Add(each.loss(static_cast<double>(++step)) + noise);
    } while (!curve.HasFlattened(step) && step <= each.last);
    EXPECT_GE(step, each.first) << each.name;
    EXPECT_LE(step, each.last) << each.name;
  }
}

}  // namespace
}  // namespace weightmesh::client
