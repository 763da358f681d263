// One course, through the functions of weightmesh/course.h that take no handle.
#include "client/include/weightmesh/course.h"

#include <gtest/gtest.h>

#include <cmath>
#include <cstddef>
#include <string>
#include <vector>

namespace {

// The only replica of its run whose course the test sees. The others are at its step.
class CourseTest : public testing::Test {
 protected:
  CourseTest() { given_.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO; }

  weightmesh_status Init() { return weightmesh_course_init(&course_, &given_, &options_); }

  void Found() {
    options_.settings = nullptr;
    ASSERT_EQ(Init(), WEIGHTMESH_OK) << weightmesh_message(nullptr);
    auto event = WEIGHTMESH_INIT(weightmesh_event);
    event.has_founded = 1;
    event.step = options_.start_step;
    TellOutcome(WEIGHTMESH_EVENT_AFTER_ENTRY, event);
  }

  // As after a checkpoint, with its record or without.
  void Resume(bool has_record) {
    ASSERT_EQ(weightmesh_course_record(&course_, &record_), WEIGHTMESH_OK);
    given_.record = has_record ? &record_ : nullptr;
    options_.start_step = plan_.step;
    Found();
  }

  void Tell(weightmesh_event_kind kind, weightmesh_event event) {
    event.kind = kind;
    ASSERT_EQ(weightmesh_course_tell(&course_, &event, &plan_), WEIGHTMESH_OK);
    notices_ += plan_.notice;
  }

  void TellOutcome(weightmesh_event_kind kind, weightmesh_event event) {
    event.in_mesh = 1;
    event.replicas = 3;
    Tell(kind, event);
    Tell(WEIGHTMESH_EVENT_MEASURED, event);
  }

  // Returns the number of rounds.
  uint64_t TrainTo(uint64_t stop) {
    const uint64_t rounds_before = rounds_;
    auto event = WEIGHTMESH_INIT(weightmesh_event);
    event.has_stop = run_steps_ != 0;
    event.stop = run_steps_;
    while (plan_.step < stop) {
      event.loss = 2 + 3 * std::exp(-static_cast<double>(plan_.step) / 30);
      Tell(WEIGHTMESH_EVENT_LOSS, event);
      Tell(WEIGHTMESH_EVENT_STEP, event);
      while (plan_.is_round_due != 0) {
        std::copy_n(plan_.marks, WEIGHTMESH_MARKS, event.marks);
        event.train_seconds = static_cast<double>(plan_.steps_taken) * step_seconds_;
        event.transfer_seconds = transfer_seconds_;
        event.pass_seconds = pass_seconds_;
        const bool turns = Streaming().orthogonalizes != 0;
        event.orthogonalize_seconds = turns ? orthogonalize_seconds_ : 0;
        turns_ += turns ? 1 : 0;
        event.has_arrived = 1;
        event.last_round = ++rounds_;
        event.is_warming_up = plan_.step <= warm_up_steps_;
        TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
      }
    }
    return rounds_ - rounds_before;
  }

  weightmesh_streaming Streaming() {
    auto streaming = WEIGHTMESH_INIT(weightmesh_streaming);
    EXPECT_EQ(weightmesh_course_streaming(&course_, &streaming), WEIGHTMESH_OK);
    return streaming;
  }

  uint64_t TrainToEndOfStart() {
    while (plan_.has_outer_step == 0) TrainTo(plan_.step + 1);
    return plan_.step;
  }

  void ExpectRefusal(weightmesh_status status, const char* text) {
    EXPECT_EQ(status, WEIGHTMESH_INVALID);
    EXPECT_PRED_FORMAT2(testing::IsSubstring, text, weightmesh_message(nullptr));
  }

  weightmesh_course_options given_ = WEIGHTMESH_INIT(weightmesh_course_options);
  weightmesh_options options_ = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_record record_ = WEIGHTMESH_INIT(weightmesh_record);
  weightmesh_plan plan_ = WEIGHTMESH_INIT(weightmesh_plan);
  weightmesh_course course_ = {};
  double transfer_seconds_ = 0.1;
  double pass_seconds_ = 0;
  double step_seconds_ = 1;
  uint64_t warm_up_steps_ = 0;
  double orthogonalize_seconds_ = 0;
  uint64_t run_steps_ = 0;
  uint64_t rounds_ = 0;
  uint64_t turns_ = 0;
  std::string notices_;
};

TEST_F(CourseTest, PassesOfUnderAMillisecondCostNoLocalSteps) {
  step_seconds_ = pass_seconds_ = 0.0005;
  transfer_seconds_ = 0.0001;
  Found();
  TrainTo(100);
  EXPECT_EQ(plan_.local_steps, 10u);
}

TEST_F(CourseTest, AutoCountsItsOwnPasses) {
  pass_seconds_ = 0.2;
  Found();
  TrainTo(100);
  EXPECT_EQ(plan_.local_steps, 50u);
  EXPECT_EQ(TrainTo(1100), 200u);  // so the passes take 4 % of the time
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "no higher rate than one replica bears", notices_);
}

TEST_F(CourseTest, AutoTakesTwoLocalStepsWhereRoundsAreCheapAndGivesThemUp) {
  transfer_seconds_ = pass_seconds_ = 0.002;
  Found();
  TrainTo(10);
  EXPECT_EQ(plan_.local_steps, 2u);
  EXPECT_EQ(TrainTo(12), options_.fragments);
  EXPECT_EQ(Streaming().replicas, 3u);
  TrainTo(239);
  EXPECT_EQ(Streaming().chosen, 0u);
  TrainTo(240);
  EXPECT_NE(Streaming().chosen, 0u);
  transfer_seconds_ = 0.1;
  TrainTo(270);
  EXPECT_EQ(plan_.local_steps, 10u);
  EXPECT_EQ(Streaming().replicas, 0u);
  EXPECT_PRED_FORMAT2(testing::IsNotSubstring, "learning rate", notices_);
}

TEST_F(CourseTest, OneSlowStepDoesNotEndFrequentExchanges) {
  transfer_seconds_ = 0.002;
  Found();
  for (uint64_t step = 1; step < 100; ++step) {
    pass_seconds_ = step % 7 == 0 ? 0.2 : 0.002;
    TrainTo(step);
    ASSERT_TRUE(step < 10 || plan_.local_steps == 2) << step;
  }
}

TEST_F(CourseTest, PassesThatMostlyWaitForAProcessorCostNoLocalSteps) {
  Found();
  for (uint64_t step = 1; step < 100; ++step) {
    pass_seconds_ = step % 12 == 1 ? 0.002 : 0.2;
    TrainTo(step);
    ASSERT_EQ(plan_.local_steps, 10u) << step;
  }
}

TEST_F(CourseTest, FrequentExchangesKeepAGivenStartAndGivenValues) {
  transfer_seconds_ = pass_seconds_ = 0.002;
  given_.given = WEIGHTMESH_GIVEN_START;
  given_.local_steps_from = 50;
  Found();
  TrainTo(49);
  EXPECT_EQ(Streaming().chosen, 0u);
  TrainTo(50);
  EXPECT_NE(Streaming().chosen, 0u);
  given_.given = WEIGHTMESH_GIVEN_OUTER_RATE;
  given_.local_steps_from = 0;
  given_.outer_rate = 0.5;
  Found();
  TrainTo(239);
  EXPECT_EQ(Streaming().outer_rate, 0);
  TrainTo(240);
  EXPECT_EQ(Streaming().outer_rate, 0.5);
  EXPECT_EQ(Streaming().replicas, 0u);
}

TEST_F(CourseTest, TheOrthogonalizationGetsItsShareOfTheTimeAndCostsNoLocalSteps) {
  transfer_seconds_ = pass_seconds_ = 0.002;
  orthogonalize_seconds_ = 0.5;
  Found();
  TrainTo(1010);
  EXPECT_EQ(plan_.local_steps, 2u);
  EXPECT_NEAR(static_cast<double>(turns_), 100, 3);  // a twentieth of 1,000 seconds
}

TEST_F(CourseTest, AutoGivesAShortRunEnoughExchanges) {
  struct Case {
    double transfer_seconds;
    double pass_seconds;
    uint64_t run_steps;
    uint64_t local_steps;
  };
  for (const Case& each : {Case{0.01, 0.3, 60, 2}, Case{0.01, 0.3, 90, 3}, Case{0.01, 0.3, 600, 20},
                           Case{0.01, 0.3, 6000, 70}, Case{3, 0, 30, 3}, Case{3, 0, 90, 5},
                           Case{3, 0, 250, 20}, Case{3, 0, 6000, 40}, Case{500, 0, 400, 40}}) {
    transfer_seconds_ = each.transfer_seconds;
    pass_seconds_ = each.pass_seconds;
    run_steps_ = each.run_steps;
    Found();
    TrainTo(run_steps_);
    EXPECT_EQ(plan_.local_steps, each.local_steps) << each.transfer_seconds << " " << run_steps_;
  }
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "a run of 90 steps needs so many", notices_);
}

TEST_F(CourseTest, AShortRunHasAShortMomentum) {
  transfer_seconds_ = 0.002;
  run_steps_ = 160;
  Found();
  TrainTo(10);
  EXPECT_EQ(Streaming().momentum_steps, 10u);
}

TEST_F(CourseTest, ARunThatIsMostlyItsStartIsTold) {
  step_seconds_ = 0.002;
  transfer_seconds_ = 0.003;
  run_steps_ = 300;
  Found();
  TrainTo(run_steps_);
  EXPECT_PRED_FORMAT2(testing::IsNotSubstring, "local_steps_from", notices_) << "a toy model";
  step_seconds_ = 1;
  transfer_seconds_ = 1.5;
  for (const uint64_t steps : {2000, 300}) {
    run_steps_ = steps;
    Found();
    TrainTo(steps);
    EXPECT_EQ(notices_.find("give local_steps_from=0") != std::string::npos, steps == 300);
  }
}

TEST_F(CourseTest, ARunThatIsTooShortForItsLocalStepsIsToldOnce) {
  given_.local_steps = 30;
  given_.given = WEIGHTMESH_GIVEN_START;
  options_.fragments = 10;
  for (const uint64_t steps : {120, 60}) {
    Found();
    TrainTo(steps);
    Tell(WEIGHTMESH_EVENT_BEFORE_CONSENSUS, WEIGHTMESH_INIT(weightmesh_event));
    EXPECT_EQ(notices_.starts_with("a run of 60 steps is too short for 30 local"), steps == 60);
    EXPECT_EQ(notices_.empty(), steps != 60);
  }
  Tell(WEIGHTMESH_EVENT_BEFORE_CONSENSUS, WEIGHTMESH_INIT(weightmesh_event));
  EXPECT_STREQ(plan_.notice, "");
}

TEST_F(CourseTest, AResumeKeepsTheWarmUpAndTheChoice) {
  warm_up_steps_ = 1000;
  Found();
  TrainTo(300);
  Resume(/*has_record=*/true);
  transfer_seconds_ = 4;
  TrainTo(2000);
  Resume(/*has_record=*/true);
  EXPECT_EQ(plan_.local_steps, 50u);
  EXPECT_NEAR(static_cast<double>(TrainToEndOfStart()), 4000, 20);
}

TEST_F(CourseTest, AResumeWithoutARecordFindsAWarmUpThatGoesOn) {
  warm_up_steps_ = 1000;
  Found();
  TrainTo(300);
  Resume(/*has_record=*/false);
  TrainTo(301);
  EXPECT_EQ(TrainToEndOfStart(), 4000u);
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "still rises in step 301", notices_);
}

TEST_F(CourseTest, ALaterRiseOfTheRateIsNoWarmUp) {
  Found();
  TrainTo(300);
  Resume(/*has_record=*/true);
  warm_up_steps_ = 1000;
  TrainTo(400);
  EXPECT_EQ(plan_.has_outer_step, 1u);
}

TEST_F(CourseTest, WithoutFragmentsAResumeKeepsTheCurveAndTheEndOfTheStart) {
  given_.local_steps = 20;
  Found();
  TrainTo(150);
  Resume(/*has_record=*/true);
  EXPECT_EQ(TrainToEndOfStart(), 224u);
  TrainTo(500);
  Resume(/*has_record=*/true);
  EXPECT_EQ(TrainTo(600), 5u);
}

TEST_F(CourseTest, AResumeWithOtherOptionsLeavesTheMarkOut) {
  given_.local_steps = 20;
  Found();
  TrainTo(500);
  given_.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
  Resume(/*has_record=*/true);
  EXPECT_EQ(TrainTo(520), 20u);
}

TEST_F(CourseTest, NoConsensusIsDueWhileTheReplicaIsAlone) {
  Found();
  auto event = WEIGHTMESH_INIT(weightmesh_event);
  event.marks[0] = 22;  // the others wait at step 10
  TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
  EXPECT_EQ(plan_.consensus_is_due, 1u);
  Tell(WEIGHTMESH_EVENT_AFTER_CONSENSUS, event);
  EXPECT_EQ(plan_.consensus_is_due, 0u);
  TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
  EXPECT_EQ(plan_.consensus_is_due, 1u);
}

TEST_F(CourseTest, TheSettingsKeepTheirText) {
  given_.local_steps = 30;
  given_.given = WEIGHTMESH_GIVEN_OUTER_RATE;
  given_.outer_rate = 1;
  options_.fragments = 10;
  options_.settings = "mine";
  ASSERT_EQ(Init(), WEIGHTMESH_OK);
  EXPECT_STREQ(options_.settings,
               "local_steps=30 (all trainers need one release), local_steps_from=None, "
               "outer_momentum=None, outer_rate=1.0, mine");
  given_.given |= WEIGHTMESH_GIVEN_START | WEIGHTMESH_GIVEN_OUTER_MOMENTUM;
  given_.outer_momentum = 0.123456789;
  options_ = WEIGHTMESH_INIT(weightmesh_options);
  ASSERT_EQ(Init(), WEIGHTMESH_OK);
  EXPECT_STREQ(options_.settings,
               "local_steps=30 (all trainers need one release), local_steps_from=0, "
               "outer_momentum=0.123457, outer_rate=1");
}

TEST_F(CourseTest, TheNoteOnReleasesTakesNoRoomFromTheTrainersSettings) {
  const std::string mine(175, 'x');
  given_.local_steps = 30;
  options_.settings = mine.c_str();
  EXPECT_EQ(Init(), WEIGHTMESH_OK);
}

TEST_F(CourseTest, WrongArgumentsAreRefusedWithTheCure) {
  auto event = WEIGHTMESH_INIT(weightmesh_event);
  const auto tell = [&] { return weightmesh_course_tell(&course_, &event, &plan_); };
  ExpectRefusal(tell(), "call weightmesh_course_init first");
  ExpectRefusal(weightmesh_course_init(&course_, nullptr, &options_), "course is null");
  given_.outer_rate = 0.5;
  ExpectRefusal(Init(), "set the bit");
  given_.outer_rate = 0;
  const std::string long_text(250, 'x');
  options_.settings = long_text.c_str();
  ExpectRefusal(Init(), "give a hash");
  Found();
  ExpectRefusal(tell(), "event.kind is 0");
  event.kind = WEIGHTMESH_EVENT_RECORD;
  ExpectRefusal(tell(), "event.record is null");
  event.kind = WEIGHTMESH_EVENT_MEASURED;
  event.train_seconds = NAN;
  ExpectRefusal(tell(), "give finite seconds");
  event.step = UINT64_MAX;
  ExpectRefusal(tell(), "2^47");
}

TEST_F(CourseTest, CompletesShorterOptionsAndWritesNothingBehindThem) {
  options_.struct_size = offsetof(weightmesh_options, touch);
  options_.touch = [](uint64_t, uint64_t, int, void*) {};
  const auto behind = options_.touch;
  ASSERT_EQ(Init(), WEIGHTMESH_OK) << weightmesh_message(nullptr);
  EXPECT_EQ(options_.struct_size, offsetof(weightmesh_options, touch));
  EXPECT_EQ(options_.fragments, 10u);
  EXPECT_EQ(options_.touch, behind);
}

TEST_F(CourseTest, RefusesShorterOptionsOnlyIfItMustSetWhatTheyLack) {
  options_.struct_size = offsetof(weightmesh_options, fragments);
  options_.fragments = 77;
  EXPECT_EQ(Init(), WEIGHTMESH_INVALID);
  EXPECT_EQ(options_.counts_steps, 0u);
  EXPECT_EQ(weightmesh_course_record(&course_, &record_), WEIGHTMESH_INVALID);
  given_.local_steps = 30;
  EXPECT_EQ(Init(), WEIGHTMESH_OK);
  EXPECT_EQ(options_.fragments, 77u);
}

}  // namespace
