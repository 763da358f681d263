// StandstillWatch distinguishes replicas that stood still from slow replicas and from those that
// were cut off.
#include "daemon/core/run/standstill_watch.h"

#include <gtest/gtest.h>

namespace weightmesh::standstill_watch_test {
namespace {

constexpr absl::Duration kStep = absl::Milliseconds(100);

class StandstillWatchTest : public testing::Test {
 protected:
  // The replica publishes `count` rounds. The round number of the run grows by `advance` with each.
  void Train(int count, uint64_t advance = 1, absl::Duration step = kStep) {
    for (int k = 0; k < count; ++k) {
      now_ += step;
      round_ += advance;
      watch_.RoundBegins(now_, absl::ZeroDuration());
      EXPECT_FALSE(StoodStill(round_)) << "round " << round_;
      watch_.RoundPublished(now_, Round{round_});
    }
  }
  // The replica begins its next round after `pause`.
  void ComeAfter(absl::Duration pause, absl::Duration slot_wait = absl::ZeroDuration()) {
    watch_.RoundBegins(now_ += pause, slot_wait);
  }
  bool StoodStill(uint64_t newest) const { return watch_.StoodStill(now_, Round{newest}); }

  absl::Time now_ = absl::UnixEpoch();
  uint64_t round_ = 0;
  StandstillWatch watch_{RunConfig{}};
};

TEST_F(StandstillWatchTest, APauseOfSixteenRoundsIsAStandstill) {
  Train(20);
  ComeAfter(17 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 15));
  EXPECT_TRUE(StoodStill(round_ + 16));
}

TEST_F(StandstillWatchTest, AShortPauseIsNoStandstillEvenWithManyShortRounds) {
  Train(20, 1, absl::Milliseconds(1));
  ComeAfter(absl::Milliseconds(900));
  EXPECT_FALSE(StoodStill(round_ + 900));
  ComeAfter(absl::Milliseconds(200));
  EXPECT_TRUE(StoodStill(round_ + 1100));
}

// The daemon stood still, too, and hears of the others' rounds later.
TEST_F(StandstillWatchTest, AStandstillIsFoundWhenTheDaemonHearsOfTheRun) {
  Train(20);
  ComeAfter(17 * kStep);
  EXPECT_FALSE(StoodStill(round_));
  watch_.RoundPublished(now_, Round{++round_});
  Train(10);
  EXPECT_TRUE(StoodStill(round_ + 100));
  now_ += 2 * StandstillWatch::kNewsTimeMax;
  EXPECT_FALSE(StoodStill(round_ + 100)) << "of another cause";
}

TEST_F(StandstillWatchTest, ALeapOfTheRunIsNoStandstill) {
  Train(20);
  ComeAfter(2 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 100'000));
}

// In lockstep a replica waits up to round_deadline for others that are gone.
TEST_F(StandstillWatchTest, WaitingForOthersIsNoStandstill) {
  Train(20);
  watch_.WaitBegins(now_);
  watch_.WaitEnds(now_ += 50 * kStep);
  ComeAfter(50 * kStep, /*slot_wait=*/50 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 100));
}

TEST_F(StandstillWatchTest, AReplicaThatIsAlwaysFarBehindIsSlow) {
  Train(20, /*advance=*/50, 50 * kStep);
  ComeAfter(50 * 3 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 150));
  ComeAfter(50 * 14 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 799));
  EXPECT_TRUE(StoodStill(round_ + 800));
}

TEST_F(StandstillWatchTest, AGapWithinTheStalenessLimitIsNoStandstill) {
  RunConfig config;
  config.mode = Mode::kAsync;
  config.staleness_rounds_max = 40;
  watch_ = StandstillWatch(config);
  Train(20);
  ComeAfter(60 * kStep);
  EXPECT_FALSE(StoodStill(round_ + 40));
  EXPECT_TRUE(StoodStill(round_ + 41));
}

// In a suspended virtual machine the clock stands still, too.
TEST_F(StandstillWatchTest, AClockThatStoodStillCounts) {
  Train(20);
  ComeAfter(kStep);
  watch_.DaemonStoodStill(now_, kStep);
  EXPECT_FALSE(StoodStill(round_ + 100));
  watch_.DaemonStoodStill(now_, 100 * kStep);
  EXPECT_TRUE(StoodStill(round_ + 100));
}

TEST_F(StandstillWatchTest, BeforeTheSecondRoundThereIsNoStandstill) {
  EXPECT_FALSE(StoodStill(1000));
  Train(1);
  ComeAfter(absl::Hours(1));
  EXPECT_FALSE(StoodStill(1000));
}

TEST_F(StandstillWatchTest, WithLocalStepsTwoLongRoundsAreAStandstill) {
  for (uint64_t step = 30; step <= 300; step += 30) {
    Train(1, 1, absl::Seconds(3));
    watch_.StepPublished(step, step - 30);
  }
  ComeAfter(absl::Seconds(5));
  EXPECT_FALSE(watch_.HasPaused(now_));
  ComeAfter(absl::Seconds(2));
  EXPECT_TRUE(watch_.HasPaused(now_));
  EXPECT_FALSE(watch_.MissedSteps(359));
  EXPECT_TRUE(watch_.MissedSteps(360));
}

TEST_F(StandstillWatchTest, ARoundWithFarMoreStepsThanBeforeIsNoPause) {
  for (uint64_t step = 1; step <= 12; ++step) {
    Train(1, 1, absl::Milliseconds(250));
    watch_.StepPublished(step, step);
  }
  watch_.RoundBegins(now_ += absl::Seconds(10), absl::ZeroDuration(), /*steps=*/40);
  EXPECT_FALSE(watch_.HasPaused(now_));
  watch_.RoundBegins(now_, absl::ZeroDuration(), /*steps=*/1);
  EXPECT_TRUE(watch_.HasPaused(now_));
}

TEST_F(StandstillWatchTest, ASlowReplicaIsJudgedByTheStepsSinceItsLastRound) {
  for (uint64_t step = 1; step <= 100; ++step) watch_.StepPublished(step, 3 * step);
  EXPECT_FALSE(watch_.MissedSteps(347));
  EXPECT_TRUE(watch_.MissedSteps(348));
}

}  // namespace
}  // namespace weightmesh::standstill_watch_test
