// The parts of a course: the choice of a rhythm, the pace of a replica, and the loss's curve.
#include "client/src/course/cadence.h"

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
constexpr RhythmLimits kFreeLimits = {3, 1000, 1, 2};

// The rhythm of each of the first `steps` steps. The cadence goes through its mark in every step.
std::vector<Rhythm> RhythmsOf(const std::function<double(uint64_t step)>& need, uint64_t steps) {
  uint64_t mark = Cadence::First(0, kTenFragments, /*is_free=*/true, kReplicas).mark();
  std::vector<Rhythm> rhythms;
  for (uint64_t step = 0; step < steps; ++step) {
    Cadence cadence(mark, kTenFragments);
    cadence.Advance(step, kFreeLimits);
    cadence.Tell(need(step) / 10, step, kReplicas);  // of a replica on a faster link
    cadence.Tell(need(step), step, kReplicas);
    cadence.Tell(need(step) / 10, step, kReplicas);
    EXPECT_GE(cadence.mark(), mark) << "a mark may only grow";
    mark = cadence.mark();
    rhythms.push_back(cadence.rhythm());
  }
  return rhythms;
}

TEST(CadenceTest, TheSlowestLinkDecides) {
  const std::vector<std::pair<double, Rhythm>> cases = {
      {0.001, {3}}, {0.19, {5}}, {0.3, {10}},     {0.7, {20}},
      {1.05, {30}}, {2.5, {60}}, {4, {50, true}}, {1e9, {1000, true}}};
  for (const auto& [need, rhythm] : cases) {
    EXPECT_EQ(RhythmsOf([told = need](uint64_t) { return told; }, 100).back(), rhythm) << need;
  }
}

TEST(CadenceTest, FollowsALinkThatChanges) {
  const std::vector<Rhythm> rhythms =
      RhythmsOf([](uint64_t step) { return step >= 300 && step < 1200 ? 8 : 0.3; }, 2000);
  for (uint64_t step = 0; step < rhythms.size(); ++step) {
    if (step < 300 || step >= 1400) {
      EXPECT_EQ(rhythms[step], Rhythm{10}) << step;
    } else if (step >= 320 && step < 1200) {
      EXPECT_EQ(rhythms[step], (Rhythm{90, true})) << step;
    }
  }
}

TEST(CadenceTest, NoiseDoesNotChangeTheRhythmAgainAndAgain) {
  for (uint64_t seed = 0; seed < 20; ++seed) {
    std::mt19937_64 chance(seed);
    const double mean = static_cast<double>(1 + seed % 5) / 2.1;  // two peers just fill the steps
    const std::vector<Rhythm> rhythms = RhythmsOf(
        [&](uint64_t) { return mean * (0.95 + static_cast<double>(chance() % 100) / 1000); }, 1500);
    int changes = 0;
    for (size_t k = 1; k < rhythms.size(); ++k) changes += rhythms[k] != rhythms[k - 1] ? 1 : 0;
    EXPECT_LE(changes, 3) << seed;
  }
}

TEST(CadenceTest, AReplicaThatChoosesLateMakesTheSameMark) {
  Cadence early = Cadence::First(0, kTenFragments, /*is_free=*/false, kReplicas);
  early.Tell(0.7, 15, kReplicas);
  Cadence late = early;
  for (uint64_t step = 30; step <= 95; ++step) early.Advance(step, kFreeLimits);
  late.Advance(95, kFreeLimits);
  EXPECT_EQ(late.mark(), early.mark());
  EXPECT_EQ(late.until(), 110u);
}

TEST(CadenceTest, TheMarkKeepsItsEncoding) {
  Cadence cadence = Cadence::First(100, kTenFragments, /*is_free=*/false, kReplicas);
  cadence.Tell(1, 115, kReplicas);
  EXPECT_EQ(cadence.mark(), uint64_t{130} << 24 | 3 << 13 | 320);
}

TEST(CadenceTest, ThePassesGetATwentiethOfTheTime) {
  EXPECT_DOUBLE_EQ(StrideNeeded(/*transfer=*/0.1, /*passes=*/0.2, kTenFragments, 4), 4);
  EXPECT_DOUBLE_EQ(StrideNeeded(30, 0.2, kTenFragments, 4), 30);
  EXPECT_DOUBLE_EQ(StrideNeeded(0.1, 50, kTenFragments, 4), 9);  // the loss matters, too
  // Two rounds in a step cost two passes and one transfer.
  EXPECT_DOUBLE_EQ(StrideNeeded(0.03, 0.01, kTenFragments, 4), 0.5);
}

TEST(CadenceTest, ManyReplicasPayMoreOnlyForSeveralRoundsInAStep) {
  EXPECT_DOUBLE_EQ(StrideNeeded(/*transfer=*/0, /*passes=*/0.08, kTenFragments, 4), 1.6);
  EXPECT_DOUBLE_EQ(StrideNeeded(0, 0.08, kTenFragments, 1000), 0.4);
  EXPECT_DOUBLE_EQ(StrideNeeded(0, 0.15, kTenFragments, 1000), 3);
}

TEST(PaceTest, OnePauseIsNoSlownessAndAFastReplicaThatLeftIsForgotten) {
  Pace pace(30);
  uint64_t mark = 0;
  for (uint64_t round = 1; round < 18; ++round) {
    mark = std::max(mark, pace.Add(round == 3 ? 500 : 30, 30, 1, 30 * round));
    if (round == 5) mark += 8;  // another replica is twice as fast
    EXPECT_EQ(pace.Share(mark), round >= 5 && round < 16 ? 15u : 30u) << round;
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
