// Tests JumpGuard, which keeps a replica's weights out of the average if they have suddenly moved
// far, as after a bad batch. It must catch such jumps while the sync interval changes, and accept
// distances that have become normal.
//
// A *round* is one exchange of weights with some peers, the *sources*. The *stride* is the number
// of steps between two rounds, and the usual distance grows in proportion to it. A round is *calm*
// if no distance in it is unusual, and a source is *far* if its distance is. A far source is kept
// out for kRoundsKeptOut = 2 rounds, and is then averaged after all. After a jump of its own, a
// replica watches whether it keeps jumping (a *repeat*), and whether the sources move as much.
#include "client/src/guards/jump_guard.h"

#include <gtest/gtest.h>

#include <limits>

namespace weightmesh::client {
namespace {

// A `difference` is a squared distance, or 0 if the round has averaged nothing. EndRound takes the
// round's largest one. A distance counts as far above 100 times the usual one, so the tests probe
// with 99 * 99 and 101 * 101. The usual difference begins as 1.
class JumpGuardTest : public testing::Test {
 protected:
  using Finding = JumpGuard::Finding;

  static constexpr double kJump = 1e8;
  // In a Repeat, `before` and `since` are measured from the replica's previous weights to the
  // previous and the present sources, and `difference` from its present weights to the latter.
  //
  // The sources take steps as long as the replica's own, in other directions.
  static constexpr JumpGuard::Repeat kAllMove = {
      .before = 2 * kJump, .since = 3 * kJump, .difference = 2 * kJump, .largest = 2 * kJump};
  static constexpr JumpGuard::Repeat kSourcesRest = {
      .before = kJump, .since = kJump + 1, .difference = kJump, .largest = kJump};

  void SetUp() override {
    for (int round = 0; round < 3; ++round) guard_.EndRound(Finding::kCalm, 1);
    ASSERT_TRUE(guard_.IsFar(kJump));
  }

  void JumpAgain(const JumpGuard::Repeat& repeat, int rounds) {
    for (int round = 0; round < rounds; ++round) {
      guard_.SeeRepeat(repeat);
      guard_.EndRound(Finding::kOwnJump, 0);
    }
  }

  void ExpectCalmRound(uint64_t stride, double difference) {
    guard_.BeginRound(stride);
    EXPECT_FALSE(guard_.IsFar(difference)) << "stride " << stride;
    guard_.EndRound(Finding::kCalm, difference);
  }

  JumpGuard guard_;
};

TEST_F(JumpGuardTest, StaysOnWhileTheStrideAlternates) {
  for (int turn = 0; turn < 1000; ++turn) {
    ExpectCalmRound(/*stride=*/2, /*difference=*/4);
    ExpectCalmRound(/*stride=*/3, /*difference=*/9);
  }
  EXPECT_FALSE(guard_.IsFar(9 * 99 * 99));
  EXPECT_TRUE(guard_.IsFar(9 * 101 * 101));
}

TEST_F(JumpGuardTest, StaysOnAfterSkippedSteps) {
  ExpectCalmRound(/*stride=*/100000, /*difference=*/1);
  guard_.BeginRound(1);
  EXPECT_TRUE(guard_.IsFar(101 * 101));
}

TEST_F(JumpGuardTest, BearsTheDistanceThatALongStrideLeavesBehind) {
  for (int turn = 0; turn < 3; ++turn) {
    double left = 1e6;
    ExpectCalmRound(/*stride=*/1000, left);
    for (int round = 0; round < 2000; ++round)
      ExpectCalmRound(/*stride=*/1, /*difference=*/1 + (left /= 2));
    EXPECT_TRUE(guard_.IsFar(101 * 101));
  }
}

TEST_F(JumpGuardTest, RemembersALongStrideWhoseRoundBroughtNothing) {
  ExpectCalmRound(/*stride=*/1000, /*difference=*/0);
  ExpectCalmRound(/*stride=*/1, /*difference=*/1e6);
}

TEST_F(JumpGuardTest, KeepsItsLimitWhileNothingArrives) {
  for (int round = 0; round < 2000; ++round) ExpectCalmRound(/*stride=*/1, /*difference=*/0);
  ExpectCalmRound(/*stride=*/1, /*difference=*/1);
}

TEST_F(JumpGuardTest, LetsAFarSourceInAlthoughMostRoundsBringNothing) {
  for (uint32_t round = 0; round < JumpGuard::kRoundsKeptOut; ++round) {
    EXPECT_TRUE(guard_.IsFar(kJump));
    guard_.EndRound(Finding::kOtherIsFar, 0);
    guard_.EndRound(Finding::kCalm, 0);
  }
  EXPECT_FALSE(guard_.IsFar(kJump));
}

// SeeFarSource takes the round in which the source has published its weights.
TEST_F(JumpGuardTest, CountsAFarSnapshotOnceHoweverOftenItIsRead) {
  for (const uint64_t published : {7, 7, 7, 7, 8}) {
    EXPECT_TRUE(guard_.IsFar(kJump));
    guard_.SeeFarSource(published);
    guard_.EndRound(Finding::kOtherIsFar, 0);
  }
  EXPECT_FALSE(guard_.IsFar(kJump));
}

TEST_F(JumpGuardTest, GuardsAgainWhenTheFarSourceIsBack) {
  for (uint32_t round = 0; round < JumpGuard::kRoundsKeptOut; ++round) {
    guard_.EndRound(Finding::kOtherIsFar, 0);
  }
  guard_.EndRound(Finding::kCalm, 1);
  EXPECT_TRUE(guard_.IsFar(kJump));
}

TEST_F(JumpGuardTest, TakesTheOwnStepsForUsualWhenTheSourcesTakeThemToo) {
  // Four such rounds make the distance usual.
  JumpAgain(kAllMove, 4);
  EXPECT_FALSE(guard_.IsFar(2 * kJump));
  EXPECT_TRUE(guard_.IsFar(kJump * kJump));
}

TEST_F(JumpGuardTest, IsNotMisledBySourcesThatJumpNowAndThen) {
  for (int turn = 0; turn < 10; ++turn) {
    JumpAgain(kAllMove, 2);
    JumpAgain(kSourcesRest, 5);
  }
  EXPECT_TRUE(guard_.IsFar(kJump));
}

TEST_F(JumpGuardTest, TakesAnOverflowForNoMoveOfTheSources) {
  JumpGuard::Repeat overflow = kSourcesRest;
  overflow.since = std::numeric_limits<double>::infinity();
  JumpAgain(overflow, 10);
  EXPECT_TRUE(guard_.IsFar(kJump));
}

}  // namespace
}  // namespace weightmesh::client
