// Tests the sync planner of a single replica through the C functions of weightmesh/course.h. Each
// test feeds it the events of a training loop, and checks the plan: when a round is due, which
// steps are skipped, and what the user is told.
//
// The planner is also called the *course*. A *round* is one exchange of weights, and *local steps*
// are the steps between two syncs of a weight. The *start* is the early phase of a run, which syncs
// more often and has no outer optimizer. If the model syncs in fragments, one per round, the start
// lasts four times as long as the learning rate's warm-up, and at least 240 steps. A *record* is
// the planner's state in a checkpoint. *Marks* are numbers that travel with the weights, and that
// replicas merge by maximum. There is no daemon: the fixture invents the outcome of each round.
#include "client/include/weightmesh/course.h"

#include <gtest/gtest.h>

#include <cmath>
#include <cstddef>
#include <string>
#include <vector>

namespace {

// The planner of one replica in a run of three. The other two are assumed to be at its step.
class CourseTest : public testing::Test {
 protected:
  CourseTest() { given_.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO; }

  weightmesh_status Init() { return weightmesh_course_init(&course_, &given_, &options_); }

  // Chooses fixed local steps and fragments instead of "auto".
  void GiveNumbers() {
    given_.local_steps = 100;
    options_.fragments = 10;
  }

  // Creates the planner, and enters the run as one of the replicas that start it.
  void Found() {
    options_.settings = nullptr;
    ASSERT_EQ(Init(), WEIGHTMESH_OK) << weightmesh_message(nullptr);
    auto event = WEIGHTMESH_INIT(weightmesh_event);
    event.has_founded = 1;
    event.step = options_.start_step;
    TellOutcome(WEIGHTMESH_EVENT_AFTER_ENTRY, event);
  }

  // Restarts at the current step as from a checkpoint, with or without the planner's record.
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

  // Trains up to the step `stop`, and returns the number of rounds on the way. A step takes 1 s.
  // With "auto" a call follows every step, and those with KEEP_ROUND do not count as rounds.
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
        const bool is_auto = given_.local_steps == WEIGHTMESH_LOCAL_STEPS_AUTO;
        event.train_seconds = is_auto ? 1 : static_cast<double>(plan_.steps_taken);
        event.transfer_seconds = transfer_seconds_;
        event.has_arrived = 1;
        event.last_round = rounds_ += (Streaming().chosen & WEIGHTMESH_KEEP_ROUND) == 0 ? 1 : 0;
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
  double transfer_seconds_ = 0.1;  // the duration of a round
  uint64_t warm_up_steps_ = 0;     // the learning rate rises up to this step
  uint64_t run_steps_ = 0;         // 0: the planner is not told the run's length
  uint64_t rounds_ = 0;
  std::string notices_;
};

// At step 38, a peer's message of the previous round arrives, with the peer's step `heard`. If that
// is past 38, this replica skips to the peer's following round, 10 steps later. In both cases its
// own next round is the one after that.
TEST_F(CourseTest, AutoSkipsOnlyIfAnotherReplicaHasPassedItsStep) {
  for (const uint64_t heard : {38, 39}) {
    transfer_seconds_ = 4.5;  // for rounds at the steps 8, 18, 28 and so on
    run_steps_ = 1000;
    plan_.step = 0;
    Found();
    TrainTo(37);
    auto event = WEIGHTMESH_INIT(weightmesh_event);
    event.has_stop = event.has_asked = 1;
    event.stop = run_steps_;
    Tell(WEIGHTMESH_EVENT_STEP, event);
    std::copy_n(plan_.marks, WEIGHTMESH_MARKS, event.marks);
    event.round = 1;
    event.heard_step = heard;
    TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
    EXPECT_EQ(plan_.step, heard == 38 ? 38 : 49);
    EXPECT_EQ(TrainTo(heard + 19), 0);
    EXPECT_EQ(TrainTo(heard + 20), 1);
  }
}

// The rounds are at least twice their duration apart: 4.4 s, so 5 steps.
TEST_F(CourseTest, TheRoundsOfAutoAreSoRareThatNobodyWaits) {
  transfer_seconds_ = 2.2;
  run_steps_ = 1100;
  Found();
  TrainTo(100);
  EXPECT_EQ(TrainTo(1100), 200u);
  EXPECT_EQ(Streaming().run_steps, 1100u);
  EXPECT_EQ(notices_, "");
}

// `chosen` lists the outer optimizer's values that the library chooses. Before local_steps_from
// there is no outer step, so all is 0.
TEST_F(CourseTest, AutoHasNoWarmUpPhaseAndKeepsAGivenStartAndGivenValues) {
  warm_up_steps_ = 100;
  Found();
  EXPECT_EQ(Streaming().chosen, WEIGHTMESH_CHOOSE_RATE | WEIGHTMESH_CHOOSE_MOMENTUM);
  given_.given = WEIGHTMESH_GIVEN_START | WEIGHTMESH_GIVEN_OUTER_RATE;
  given_.local_steps_from = 50;
  given_.outer_rate = 0.5;
  Found();
  TrainTo(49);
  EXPECT_EQ(Streaming().chosen, 0u);
  EXPECT_EQ(Streaming().outer_rate, 0);
  TrainTo(50);
  EXPECT_EQ(Streaming().chosen, WEIGHTMESH_CHOOSE_MOMENTUM);
  EXPECT_EQ(Streaming().outer_rate, 0.5);
}

// A run is too short if it syncs each weight fewer than four times.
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
  GiveNumbers();
  warm_up_steps_ = 1000;
  Found();
  TrainTo(300);
  Resume(/*has_record=*/true);
  transfer_seconds_ = 4;
  TrainTo(2000);
  Resume(/*has_record=*/true);
  // During the start, the link sets the interval: 5 steps for a 4 s transfer, times 10 fragments.
  EXPECT_EQ(plan_.local_steps, 50u);
  EXPECT_NEAR(static_cast<double>(TrainToEndOfStart()), 4000, 20);
}

TEST_F(CourseTest, AResumeWithoutARecordFindsAWarmUpThatGoesOn) {
  GiveNumbers();
  warm_up_steps_ = 1000;
  Found();
  TrainTo(300);
  Resume(/*has_record=*/false);
  TrainTo(310);
  EXPECT_EQ(TrainToEndOfStart(), 4000u);
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "still rises in step 310", notices_);
}

TEST_F(CourseTest, FixedLocalStepsDoNotTakeTheRegimeOfAnAutoCheckpointForItsWarmUp) {
  warm_up_steps_ = 1000;
  record_.step = options_.start_step = 300;
  record_.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
  record_.warm_up_steps = WEIGHTMESH_PRETRAINING;  // where "auto" stores its regime
  given_.record = &record_;
  GiveNumbers();
  Found();
  TrainTo(310);
  EXPECT_EQ(TrainToEndOfStart(), 4000u);
}

TEST_F(CourseTest, ALaterRiseOfTheRateIsNoWarmUp) {
  GiveNumbers();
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
  // Without fragments, the start ends 24 steps after the loss has flattened, which takes at least
  // 200 losses to judge. So those from before the resume must count.
  EXPECT_EQ(TrainToEndOfStart(), 224u);
  TrainTo(500);
  Resume(/*has_record=*/true);
  EXPECT_EQ(TrainTo(600), 5u);
}

// One mark holds the step at which the local steps begin. "auto" would read it as its interval, but
// must ignore it, and so has a round in every step on this fast link.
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
  event.marks[0] = 22;  // 2 · (10 + 1): the others wait at step 10 for an exact average
  TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
  EXPECT_EQ(plan_.consensus_is_due, 1u);
  Tell(WEIGHTMESH_EVENT_AFTER_CONSENSUS, event);
  EXPECT_EQ(plan_.consensus_is_due, 0u);
  TellOutcome(WEIGHTMESH_EVENT_AFTER_ROUND, event);
  EXPECT_EQ(plan_.consensus_is_due, 1u);
}

// A joiner's first round lies a few ahead. Until then the only other replica averages alone, which
// takes no round.
TEST_F(CourseTest, OnlyAConsensusWithARoundBeginsANewStride) {
  given_.local_steps = 20;
  for (const uint64_t round : {0, 1}) {
    Found();
    TrainTo(500);
    while (TrainTo(plan_.step + 1) == 0) continue;
    const uint64_t rounds_before = rounds_;
    for (int averages = 0; averages < 20; ++averages) {
      TrainTo(plan_.step + 5);
      auto event = WEIGHTMESH_INIT(weightmesh_event);
      std::copy_n(plan_.marks, WEIGHTMESH_MARKS, event.marks);
      event.round = round;
      TellOutcome(WEIGHTMESH_EVENT_AFTER_CONSENSUS, event);
    }
    EXPECT_EQ(rounds_ - rounds_before, round == 0 ? 5U : 0U);
  }
}

TEST_F(CourseTest, TheSettingsKeepTheirText) {
  given_.local_steps = 30;
  given_.given = WEIGHTMESH_GIVEN_OUTER_RATE;
  given_.outer_rate = 1;
  options_.fragments = 10;
  options_.settings = "mine";
  ASSERT_EQ(Init(), WEIGHTMESH_OK);
  EXPECT_STREQ(options_.settings,
               "local_steps=30, local_steps_from=None, "
               "outer_momentum=None, outer_rate=1.0, mine");
  given_.given |= WEIGHTMESH_GIVEN_START | WEIGHTMESH_GIVEN_OUTER_MOMENTUM;
  given_.outer_momentum = 0.123456789;
  options_ = WEIGHTMESH_INIT(weightmesh_options);
  ASSERT_EQ(Init(), WEIGHTMESH_OK);
  EXPECT_STREQ(options_.settings,
               "local_steps=30, local_steps_from=0, "
               "outer_momentum=0.123457, outer_rate=1");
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

}  // namespace
