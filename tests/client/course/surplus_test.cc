// Tests a training loop with its own counter, such as `for i in range(400)`, whose replica has
// paused and then jumped to the run's step. The loop has extra iterations left, which must not take
// the step beyond the run's end (client/src/course/surplus.h).
//
// The test drives one real sync planner, and invents the other replicas. The others end in one of
// three ways: they leave, they wait for an exact average (a *consensus*), or they fall silent.
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <utility>

#include "client/src/course/course_driver.h"

namespace weightmesh::client {
namespace {

CourseSettings SettingsWith(uint64_t local_steps, uint64_t fragments) {
  CourseSettings settings;
  settings.local_steps = local_steps;
  settings.fragments = fragments;
  settings.warm_up_end = 0;
  return settings;
}

// The others take one step in each iteration of this replica, until they reach their last step.
// Every test begins at step 100, after 100 iterations.
class SurplusTest : public testing::TestWithParam<CourseSettings>, private CourseDriver::Trainer {
 protected:
  enum class End : uint8_t { kLeave, kConsensus, kSilence };

  void SetUp() override {
    weightmesh_event entry = {};
    entry.in_mesh = entry.has_founded = 1;
    Submit(WEIGHTMESH_EVENT_AFTER_ENTRY, entry);
    Iterate(100);
  }

  // The others take `steps` steps without this replica, which jumps to their step in its next
  // round.
  void Pause(uint64_t steps) {
    others_step_ += steps;
    has_paused_ = true;
  }

  void Iterate(uint64_t iterations) {
    for (; iterations > 0; --iterations) {
      const bool have_ended = others_step_ >= others_end_;
      others_step_ += have_ended ? 0 : 1;
      Submit(WEIGHTMESH_EVENT_STEP, {});
      while (plan_.is_round_due != 0) Exchange(have_ended);
    }
  }

  void Exchange(bool have_ended) {
    weightmesh_event event = {};
    event.in_mesh = 1;
    event.replicas = 3;
    std::ranges::copy(plan_.marks, event.marks);
    if ((planner_.Streaming().chosen & WEIGHTMESH_KEEP_ROUND) != 0)
      return Submit(WEIGHTMESH_EVENT_AFTER_ROUND, event);
    const uint64_t earlier = std::exchange(published_step_, others_step_);
    if (std::exchange(has_paused_, false)) {
      event.rejoined = 1;
      event.step = others_step_;
      return Submit(WEIGHTMESH_EVENT_AFTER_ROUND, event);
    }
    event.round = 1;
    event.heard_step = GetParam().fragments != 0 ? earlier : others_step_;
    if (have_ended && end_ == End::kConsensus) {
      event.marks[MaxRegisters::kConsensus] = MaxRegisters::ConsensusAt(others_end_);
    } else if (have_ended) {
      event.heard_step = 0;
      event.replicas = end_ == End::kLeave ? 1 : 3;
    }
    Submit(WEIGHTMESH_EVENT_AFTER_ROUND, event);
  }

  void Submit(weightmesh_event_kind kind, weightmesh_event event) {
    event.kind = kind;
    ASSERT_TRUE(CourseDriver(&planner_, &plan_, this).Apply(event).ok());
  }

  Status OnStage(weightmesh_stage stage, weightmesh_event* /*event*/) override {
    if (stage == WEIGHTMESH_STAGE_NOTICE) notices_ += plan_.notice;
    return {};
  }

  SyncPlanner planner_{GetParam(), 0, nullptr};
  weightmesh_plan plan_ = {};
  uint64_t others_step_ = 0;
  uint64_t others_end_ = 400;
  uint64_t published_step_ = 0;
  End end_ = End::kLeave;
  bool has_paused_ = false;
  std::string notices_;
};

TEST_P(SurplusTest, EndsAtItsOwnCountIfTheOthersLeave) {
  Pause(224);
  Iterate(50);
  EXPECT_EQ(plan_.step, 374u);
  EXPECT_EQ(notices_, "");
  Iterate(250);
  EXPECT_EQ(plan_.step, 400u);
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "loop over mesh.until", notices_);
}

TEST_P(SurplusTest, StaysAtTheStepOfTheirConsensus) {
  end_ = End::kConsensus;
  Pause(60);
  Iterate(20);
  Pause(100);
  Iterate(140);
  EXPECT_EQ(plan_.step, 400u);
  Iterate(140);
  EXPECT_EQ(plan_.step, 400u);
}

TEST_P(SurplusTest, GoesOnToItsOwnEndIfTheOthersDieEarly) {
  others_end_ = 250;
  Pause(100);
  Iterate(300);
  EXPECT_EQ(plan_.step, 400u);
}

TEST_P(SurplusTest, TakesTheStepOfTheOthersAgainIfTheyGoOn) {
  others_end_ = 250;
  end_ = GetParam().is_auto() ? End::kSilence : End::kLeave;
  Pause(100);
  Iterate(90);
  EXPECT_LE(plan_.step, 250u);
  others_step_ = 290;
  others_end_ = 400;
  Iterate(20);
  EXPECT_EQ(plan_.step, 310u);
  Iterate(190);
  EXPECT_EQ(plan_.step, 400u);
}

TEST_P(SurplusTest, ALoopWithoutAJumpCountsEveryStep) {
  others_end_ = 150;
  end_ = End::kConsensus;
  Iterate(300);
  EXPECT_EQ(plan_.step, 400u);
  EXPECT_EQ(notices_, "");
}

// After 150 iterations the run is at step 210. The loop now asks for the consensus of step 150,
// which is over, and is told that it lags. The fifth call in a row waits for a new consensus
// (AGREE), so that a loop of retries ends.
TEST_P(SurplusTest, OnlyTheCallThatTheRunHasHadIsSkippedAndARetryLoopEnds) {
  Pause(60);
  Iterate(20);
  weightmesh_event over = {};
  // The + 1 marks that consensus as over.
  over.marks[MaxRegisters::kConsensus] = MaxRegisters::ConsensusAt(150) + 1;
  Submit(WEIGHTMESH_EVENT_MARKS, over);
  Iterate(30);
  for (int call = 0; call < 5; ++call) {
    Submit(WEIGHTMESH_EVENT_BEFORE_CONSENSUS, {});
    EXPECT_EQ(plan_.advice, call < 4 ? WEIGHTMESH_LOOP_LAGS : WEIGHTMESH_AGREE);
  }
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "have had that of step 150", notices_);
  Iterate(7);
  Submit(WEIGHTMESH_EVENT_BEFORE_CONSENSUS, {});
  EXPECT_EQ(plan_.advice, WEIGHTMESH_AGREE);
}

INSTANTIATE_TEST_SUITE_P(Courses, SurplusTest,
                         testing::Values(SettingsWith(/*local_steps=*/0, /*fragments=*/0),
                                         SettingsWith(/*local_steps=*/4, /*fragments=*/0),
                                         SettingsWith(/*local_steps=*/8, /*fragments=*/4),
                                         SettingsWith(WEIGHTMESH_LOCAL_STEPS_AUTO,
                                                      /*fragments=*/10)));

}  // namespace
}  // namespace weightmesh::client
