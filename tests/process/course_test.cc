// End-to-end tests of C++ trainers that let the library plan their syncs (weightmesh/course.h),
// with one real daemon. They cover fixed and automatic local steps, a join and a resume. The
// trainers are threads of this process.
//
// The planner is also called the *course*, and its *record* is its state in a checkpoint. *Local
// steps* are the optimizer steps between two syncs of a weight. A *round* is one exchange of
// weights, and may cover only one *fragment* of the model. The *outer step* is the optimizer step,
// with momentum, that is applied to the averaged change of the weights, as in DiLoCo.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <functional>
#include <latch>
#include <map>
#include <string>
#include <thread>
#include <vector>

#include "tests/client/test_model.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh {
namespace {

class CourseCallsTest : public ::testing::Test {
 protected:
  struct Trainer {
    Trainer(const CourseCallsTest& test, const std::string& name, uint32_t founders)
        : replica(Replica::Enter(test.OptionsOf(name, founders), test.course, tensors)) {}

    uint64_t step() { return replica.Plan().step; }
    RoundResult TakeStep(uint64_t stop) {
      for (size_t i = 0; i < values.size(); ++i) values[i] += 1e-4F * drift[i];
      RoundResult result = replica.Advance(tensors, stop);
      if (result.pulls[WEIGHTMESH_ARRIVED] != 0) step_of_round[result.round] = step();
      return result;
    }
    void TrainTo(uint64_t stop) {
      while (step() < stop) TakeStep(stop);
    }

    std::vector<float> values = client::SeededValues(5000, 1);
    std::vector<float> drift = client::SeededValues(5000, 2);
    std::vector<Tensor> tensors = {{"w", {5000}, values.data()}};
    Replica replica;
    std::map<uint64_t, uint64_t> step_of_round;  // the step at which each round was averaged in
  };

  void SetUp() override { ASSERT_NE(daemon_.Address(), ""); }

  Options OptionsOf(const std::string& name, uint32_t founders) const {
    Options own = options;
    own.socket_path = daemon_.socket();
    own.run_id = "course";
    own.replica_name = name;
    own.replicas_min = founders;
    if (own.round_deadline_ms == 0) own.round_deadline_ms = 60'000;
    return own;
  }

  static void ExpectInvalid(const std::function<void()>& call, const char* text) {
    try {
      call();
      ADD_FAILURE() << "no error: " << text;
    } catch (const Error& error) {
      EXPECT_EQ(error.status(), WEIGHTMESH_INVALID);
      EXPECT_PRED_FORMAT2(::testing::IsSubstring, text, error.what());
    }
  }

  Options options;
  CourseOptions course;

 private:
  const TemporaryFolder folder_;
  Daemon daemon_{folder_.path()};
};

TEST_F(CourseCallsTest, GivenNumbersSayWhenARoundIsDueAndWhichOuterStepHolds) {
  options.fragments = 4;
  course.local_steps = 10;
  course.local_steps_from = 0;
  course.outer_rate = 0.55;
  course.outer_momentum = 0.85;
  const auto train = [&](const char* name) {
    Trainer trainer(*this, name, 2);
    for (int step = 0; step < 20; ++step) trainer.TakeStep(/*stop=*/0);
    // Round k begins at step ceil(k · 10 / 4), and is averaged in when the next one begins.
    const std::map<uint64_t, uint64_t> expected = {{1, 5},  {2, 8},  {3, 10}, {4, 13},
                                                   {5, 15}, {6, 18}, {7, 20}};
    EXPECT_EQ(trainer.step_of_round, expected);
    // This weight's fragment was published after the steps 3 and 13. Each time the outer step added
    // 0.4 · e, where e is the published value minus the outer optimizer's buffer, and 0.4 is
    // momentum + rate - 1. The first one also moved that buffer by 0.55 · e. The unit is one
    // training step.
    const size_t i = 1500;
    const double moved = (trainer.values[i] - client::SeededValues(5000, 1)[i]) / trainer.drift[i];
    const double first = 0.4 * 3;
    EXPECT_NEAR(moved / 1e-4, 20 + first + 0.4 * (13 + first - 0.55 * 3), 0.1);
    trainer.replica.Leave();
  };
  const std::jthread one(train, "a");
  train("b");
}

TEST_F(CourseCallsTest, LocalStepsWithoutFragmentsTakeNesterovsOuterStep) {
  course.local_steps = 10;
  course.local_steps_from = 0;
  course.outer_rate = 0.7;
  course.outer_momentum = 0.5;
  const auto train = [&](const char* name) {
    Trainer trainer(*this, name, 2);
    for (int step = 0; step < 20; ++step) trainer.TakeStep(/*stop=*/0);
    const std::map<uint64_t, uint64_t> expected = {{1, 10}, {2, 20}};
    EXPECT_EQ(trainer.step_of_round, expected);
    // In units of one training step, each change is 10, and the velocity is 10 and then 15.
    const size_t i = 1500;
    const double moved = (trainer.values[i] - client::SeededValues(5000, 1)[i]) / trainer.drift[i];
    EXPECT_NEAR(moved / 1e-4, 0.7 * (10 + 0.5 * 10) + 0.7 * (10 + 0.5 * 15), 0.1);
    trainer.replica.Leave();
  };
  const std::jthread one(train, "a");
  train("b");
}

// A *blob* is data that a trainer leaves with its daemon for joiners. ConsensusAt takes the exact
// average of all replicas that follows the given step.
TEST_F(CourseCallsTest, WithAutoAReplicaThatJoinsEndsWithTheOther) {
  course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
  Trainer first(*this, "first", 1);
  first.replica.SetBlob("the trainer's own");
  first.TrainTo(50);
  EXPECT_TRUE(first.replica.ConsensusAt(first.tensors, 50, 1e-6).agreed);
  std::atomic<uint64_t> stop = UINT64_MAX;
  std::jthread trains([&] {
    while (first.step() < stop) first.TakeStep(stop);
    EXPECT_TRUE(first.replica.ConsensusAt(first.tensors, stop, 1e-6).agreed);
  });
  Trainer late(*this, "late", 1);
  EXPECT_EQ(late.replica.blob(), "the trainer's own");
  EXPECT_EQ(late.replica.FetchBlob(), "the trainer's own");
  EXPECT_FALSE(late.replica.ConsensusAt(late.tensors, 50, 1e-6).agreed);
  EXPECT_PRED_FORMAT2(::testing::IsSubstring, "step 50 already", late.replica.message());
  while (late.step_of_round.size() < 3) late.TakeStep(stop);
  stop = late.step() + 3000;  // the other one is at most two rounds of 100 steps ahead
  late.TrainTo(stop);
  EXPECT_TRUE(late.replica.ConsensusAt(late.tensors, stop, 1e-6).agreed);
  trains.join();
  EXPECT_EQ(late.step(), stop);
  EXPECT_EQ(first.step(), stop);
  EXPECT_EQ(late.values, first.values);
  EXPECT_EQ(*late.step_of_round.rbegin(), *first.step_of_round.rbegin());
}

// The joiner owns a part of the model, and takes no step. The given momentum doubles the training.
// The default would add nothing, because the two founders' updates agree.
TEST_F(CourseCallsTest, WithAutoAJoinerUsesTheGivenOuterStepBeforeItsOwnFirstStep) {
  course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
  course.outer_rate = 1;
  course.outer_momentum = 0.5;
  options.round_deadline_ms = 20;  // the founders go on without the joiner
  std::latch begun(2);
  std::atomic<bool> has_joined = false;
  std::atomic<bool> has_gained = false;
  const auto end = std::chrono::steady_clock::now() + std::chrono::seconds(60);
  const auto train = [&](const char* name) {
    Trainer trainer(*this, name, 2);
    std::ranges::fill(trainer.drift, 0);
    begun.count_down();
    while (!has_joined) trainer.TakeStep(/*stop=*/0);
    std::ranges::fill(trainer.drift, 1);
    const std::vector<float> before = client::SeededValues(5000, 1);
    const uint64_t first_step = trainer.step();
    while (!has_gained && std::chrono::steady_clock::now() < end) {
      trainer.TakeStep(/*stop=*/0);
      // The other founder may be up to two rounds of 100 steps ahead.
      const double without_momentum = 1e-4 * static_cast<double>(trainer.step() - first_step + 200);
      const auto is_further = [&](float now, float then) {
        return now - then > 1.25 * without_momentum;
      };
      if (std::ranges::equal(trainer.values, before, is_further)) has_gained = true;
    }
  };
  std::jthread one(train, "a");
  std::jthread other(train, "b");
  begun.wait();
  const Trainer late(*this, "late", 2);
  has_joined = true;
  one.join();
  other.join();
  EXPECT_TRUE(has_gained);
}

// The outer step begins after four times the learning rate's warm-up, so at step 400.
TEST_F(CourseCallsTest, AResumeGoesOnFromTheRecord) {
  course.local_steps = 30;
  options.fragments = 10;
  course.record = WEIGHTMESH_INIT(weightmesh_record);
  course.record->warm_up_steps = 100;
  options.start_step = 390;
  Trainer trainer(*this, "a", 1);
  EXPECT_TRUE(trainer.replica.ConsensusAt(trainer.tensors, 200, 1e-6).agreed);
  EXPECT_EQ(trainer.replica.Plan().has_outer_step, 0u);
  trainer.TrainTo(400);
  EXPECT_EQ(trainer.replica.Plan().has_outer_step, 1u);
  EXPECT_EQ(trainer.replica.Record().step, 400u);
}

TEST_F(CourseCallsTest, WithoutADaemonTheLoopEnds) {
  course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
  std::vector<float> values(100);
  const std::vector<Tensor> tensors = {{"w", {100}, values.data()}};
  Options lost = OptionsOf("a", 1);
  lost.socket_path += ".none";
  Replica replica = Replica::Enter(lost, course, tensors);
  for (int step = 0; step < 20; ++step) EXPECT_TRUE(replica.Advance(tensors, 20).alone);
  EXPECT_EQ(replica.Plan().step, 20u);
  EXPECT_TRUE(replica.ConsensusAt(tensors, 20, 1e-6).alone);
}

TEST_F(CourseCallsTest, WrongCallsAreRefusedAndCountNoStep) {
  course.local_steps = 30;
  options.mode = WEIGHTMESH_OVERLAP;
  ExpectInvalid([&] { Trainer(*this, "a", 1); }, "lockstep");
  options.mode = WEIGHTMESH_LOCKSTEP;
  course.local_steps = 0;
  Trainer trainer(*this, "a", 1);
  ExpectInvalid([&] { trainer.replica.Advance({}, 10); }, "weights");
  EXPECT_EQ(trainer.step(), 0u);
  ExpectInvalid([&] { trainer.replica.SetBlob(std::string(WEIGHTMESH_BLOB_BYTES_MAX, 'x')); },
                "at most");
  trainer.replica.SetBlob(std::string(WEIGHTMESH_BLOB_BYTES_MAX - 1024, 'x'));
  Options other = OptionsOf("b", 1);
  other.run_id = "plain";
  ExpectInvalid([&] { Replica(other, trainer.tensors).Plan(); }, "weightmesh_course_enter");
}

}  // namespace
}  // namespace weightmesh
