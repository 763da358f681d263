// Unit tests for three parts of the sync planner in client/src/course: the replicas' joint choice
// of a sync interval, the share of steps that a slow replica takes, and the detection of a
// flattening loss.
//
// A *round* is one exchange of weights, and the interval (or *stride*) is the number of steps
// between two. A replica's *need* is the number of steps that its transfer from one peer takes. The
// stride is kept between 1.05 and 1.2 times peers · need, rounded up, and is at most 100. A choice
// holds for 10 strides. The replicas share their state as one 64-bit *word*, which they merge by
// maximum, so it may only grow.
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

constexpr uint64_t kReplicas = 4;
constexpr uint64_t kSources = 2;  // the peers of each round

// Returns the interval at each of the first `steps` steps, if the slowest link has this `need`. The
// choice is rebuilt from its word in every step, so the word must hold all of its state.
std::vector<uint64_t> IntervalsOf(const std::function<double(uint64_t step)>& need,
                                  uint64_t steps) {
  uint64_t word = IntervalChoice::First(0, /*is_auto=*/true, kReplicas).word();
  std::vector<uint64_t> intervals;
  for (uint64_t step = 0; step < steps; ++step) {
    IntervalChoice choice(word);
    choice.Advance(step, IntervalChoice::kStrideMax, kSources);
    choice.ReportNeed(need(step) / 10, step, kReplicas);  // a replica on a faster link
    choice.ReportNeed(need(step), step, kReplicas);
    choice.ReportNeed(need(step) / 10, step, kReplicas);
    EXPECT_GE(choice.word(), word) << "a word may only grow";
    word = choice.word();
    intervals.push_back(choice.stride());
  }
  return intervals;
}

TEST(IntervalChoiceTest, TheSlowestLinkDecides) {
  const std::vector<std::pair<double, uint64_t>> cases = {{0.001, 1}, {0.3, 1}, {0.7, 2},
                                                          {1.05, 3},  {2.5, 6}, {1e9, 100}};
  for (const auto& [need, interval] : cases) {
    EXPECT_EQ(IntervalsOf([fixed = need](uint64_t) { return fixed; }, 100).back(), interval)
        << need;
  }
}

// A need of 8 gives ceil(1.05 · 2 · 8) = 17. A change may take two choices, or 20 strides, to show.
TEST(IntervalChoiceTest, FollowsALinkThatChanges) {
  const std::vector<uint64_t> intervals =
      IntervalsOf([](uint64_t step) { return step >= 300 && step < 1200 ? 8 : 0.3; }, 2000);
  for (uint64_t step = 0; step < intervals.size(); ++step) {
    if (step < 300 || step >= 1200 + 20 * 17) {
      EXPECT_EQ(intervals[step], 1U) << step;
    } else if (step >= 320 && step < 1200) {
      EXPECT_EQ(intervals[step], 17U) << step;
    }
  }
}

TEST(IntervalChoiceTest, NoiseDoesNotChangeTheIntervalAgainAndAgain) {
  for (uint64_t seed = 0; seed < 20; ++seed) {
    std::mt19937_64 chance(seed);
    const double mean = static_cast<double>(1 + seed % 5) / 2.1;  // two peers just fill the steps
    const std::vector<uint64_t> intervals = IntervalsOf(
        [&](uint64_t) { return mean * (0.95 + static_cast<double>(chance() % 100) / 1000); }, 1500);
    int changes = 0;
    for (size_t k = 1; k < intervals.size(); ++k)
      changes += intervals[k] != intervals[k - 1] ? 1 : 0;
    EXPECT_LE(changes, 3) << seed;
  }
}

TEST(IntervalChoiceTest, AReplicaThatChoosesLateMakesTheSameWord) {
  IntervalChoice early = IntervalChoice::First(0, /*is_auto=*/false, kReplicas);
  early.ReportNeed(0.7, 15, kReplicas);
  IntervalChoice late = early;
  for (uint64_t step = 30; step <= 95; ++step)
    early.Advance(step, IntervalChoice::kStrideMax, kSources);
  late.Advance(95, IntervalChoice::kStrideMax, kSources);
  EXPECT_EQ(late.word(), early.word());
  // The first choice, at step 30, gives a stride of 2. So the next ones are at 50, 70, 90 and 110.
  EXPECT_EQ(late.until(), 110u);
}

TEST(IntervalChoiceTest, TheWordKeepsItsEncoding) {
  IntervalChoice choice = IntervalChoice::First(100, /*is_auto=*/false, kReplicas);
  choice.ReportNeed(1, 115, kReplicas);
  // The fields are the step of the next choice, the first stride, and 32 · log2(need · 1024).
  EXPECT_EQ(choice.word(), uint64_t{130} << 24 | 3 << 13 | 320);
}

// Share returns how many of the 30 local steps this replica takes. The word holds the fastest
// speed, on a scale of 8 per doubling. A new search for that speed begins every 8 rounds, and the
// previous search still counts. So the speed of round 5 is forgotten in round 16.
TEST(PaceTest, OnePauseIsNoSlownessAndAFastReplicaThatLeftIsForgotten) {
  Pace pace(30);
  uint64_t word = 0;
  for (uint64_t round = 1; round < 18; ++round) {
    word = std::max(word, pace.Add(round == 3 ? 500 : 30, /*steps=*/30, /*steps_min=*/1,
                                   /*run_step=*/30 * round));
    if (round == 5) word += 8;  // another replica is twice as fast
    EXPECT_EQ(pace.Share(word), round >= 5 && round < 16 ? 15u : 30u) << round;
  }
}

// The curve must count as flattened at a step from `first` to `last`. That takes at least 200
// losses. A loss that has not fallen counts as flattened from step 1000 on.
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
