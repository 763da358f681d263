// Measures in virtual time how much a run with local_steps="auto" loses when replicas become slower
// in mid-run. The slow ones must soon skip steps, so that the others do not wait for them.
//
// Each replica has the real sync planner, and the test plays the *rounds*, the exchanges of
// weights. The *stride* is the number of steps between two rounds. The speeds change at step
// kChangeStep of kTimedSteps.
#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <numeric>
#include <random>
#include <utility>
#include <vector>

#include "client/src/course/course_driver.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTimedSteps = 2000;
constexpr uint64_t kChangeStep = 500;
constexpr double kFastSeconds = 0.25;

// The seconds that a replica's step takes if it begins at this step of the run.
using StepSeconds = std::function<double(size_t replica, uint64_t step)>;

// Plays a whole run in its constructor. In each round, a replica waits until its two peers have
// published the round before, as it would with real daemons.
class TimedRun : private CourseDriver::Trainer {
 public:
  struct Options {
    size_t replicas = 3;
    uint64_t local_steps = 2;  // a stride is a quarter of these
    uint64_t seed = 0;
  };

  TimedRun(const Options& options, StepSeconds seconds)
      : options_(options), seconds_(std::move(seconds)), replicas_(options.replicas) {
    CourseSettings settings;
    settings.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
    settings.fragments = 10;
    weightmesh_event entry = {};
    entry.has_founded = 1;
    for (Replica& replica : replicas_) {
      replica.course = {settings, 0, nullptr};
      Submit(&replica, WEIGHTMESH_EVENT_AFTER_ENTRY, entry);
    }
    while (Train()) Round();
  }

  double waited(size_t replica) const { return replicas_[replica].waited; }
  // How many of the run's steps from `first` on the replica has taken rather than skipped.
  double taken(size_t replica, uint64_t first = 0) const {
    return static_cast<double>(std::ranges::count_if(replicas_[replica].taken,
                                                     [=](uint64_t step) { return step >= first; }));
  }

 private:
  struct Published {
    double time = 0;
    uint64_t step = 0;
    MaxRegisters marks;
  };
  struct Replica {
    SyncPlanner course;
    weightmesh_plan plan = {};
    double now = 0;
    double waited = 0;
    double last_seconds = 0;
    Published published;
    std::vector<uint64_t> taken;
  };

  // Lets the replicas take their steps. Returns whether a round is due.
  bool Train() {
    for (size_t k = 0; k < replicas_.size(); ++k) {
      Replica& replica = replicas_[k];
      while (replica.plan.is_round_due == 0 && replica.plan.step < kTimedSteps) {
        replica.taken.push_back(replica.plan.step);
        replica.last_seconds = seconds_(k, replica.plan.step);
        replica.now += replica.last_seconds;
        Submit(&replica, WEIGHTMESH_EVENT_STEP, {});
        if ((replica.course.Streaming().chosen & WEIGHTMESH_KEEP_ROUND) == 0) break;
        weightmesh_event call = {};
        call.train_seconds = replica.last_seconds;
        Submit(&replica, WEIGHTMESH_EVENT_BEFORE_ROUND, call);
        Submit(&replica, WEIGHTMESH_EVENT_AFTER_ROUND, call);
      }
      EXPECT_EQ(replica.plan.step, replicas_[0].plan.step);
    }
    return replicas_[0].plan.is_round_due != 0;
  }

  void Round() {
    std::vector<size_t> cycle(replicas_.size());
    std::iota(cycle.begin(), cycle.end(), 0);
    for (size_t k = 1; k < cycle.size(); ++k) std::swap(cycle[k], cycle[random_() % (k + 1)]);
    std::vector<Published> before;
    before.reserve(cycle.size());
    for (const size_t k : cycle) before.push_back(replicas_[k].published);
    for (size_t k = 0; k < cycle.size(); ++k) {
      Replica& replica = replicas_[cycle[k]];
      weightmesh_event event = {};
      event.train_seconds = std::exchange(replica.last_seconds, 0);
      Submit(&replica, WEIGHTMESH_EVENT_BEFORE_ROUND, event);
      Published& own = replica.published;
      own.marks.Raise(replica.plan.marks);
      own.time = replica.now;
      own.step = replica.plan.step;
      for (const size_t distance : {1, 2}) {
        const Published& source = before[(k + distance) % cycle.size()];
        own.time = std::max(own.time, source.time);
        own.marks.Raise(source.marks.values());
        event.heard_step = source.step;
      }
      replica.waited += own.time - replica.now;
      replica.now = own.time;
      event.has_arrived = event.round = event.heard_step != 0 ? 1 : 0;
      std::ranges::copy(own.marks.values(), event.marks);
      Submit(&replica, WEIGHTMESH_EVENT_AFTER_ROUND, event);
    }
  }

  void Submit(Replica* replica, weightmesh_event_kind kind, weightmesh_event event) {
    event.kind = kind;
    event.has_stop = event.in_mesh = 1;
    event.stop = kTimedSteps;
    event.replicas = options_.replicas;
    event.local_steps = options_.local_steps;
    ASSERT_TRUE(CourseDriver(&replica->course, &replica->plan, this).Apply(event).ok());
  }

  Status OnStage(weightmesh_stage /*stage*/, weightmesh_event* /*event*/) override { return {}; }

  const Options options_;
  const StepSeconds seconds_;
  std::vector<Replica> replicas_;
  std::mt19937_64 random_{options_.seed};
};

// Repeats a run for fast and slow links, and shifts the change against the choices of the stride.
// `seconds_since_change` returns the duration of a step, given the replica and the number of steps
// since the change (`age`, which is negative before it).
void ForEachRun(size_t replicas, const std::function<double(size_t, int64_t)>& seconds_since_change,
                const std::function<void(const TimedRun&, uint64_t)>& check) {
  for (const uint64_t local_steps : {2, 8, 24, 90}) {
    for (uint64_t seed = 0; seed < 6; ++seed) {
      SCOPED_TRACE(testing::Message() << local_steps << " local steps, seed " << seed);
      std::mt19937_64 random(seed);
      const auto seconds = [&](size_t replica, uint64_t step) {
        const double noise = 0.98 + static_cast<double>(random() % 41) / 1000;
        return noise *
               seconds_since_change(replica, static_cast<int64_t>(step - kChangeStep - 11 * seed));
      };
      check(TimedRun({replicas, local_steps, seed}, seconds), local_steps);
    }
  }
}

// The first `fast` replicas keep their speed, and the others follow `seconds`. Replica 0 trains for
// 500 s, and must wait less than 15 s in all.
void ExpectSmallCost(size_t replicas, size_t fast, const std::function<double(int64_t)>& seconds) {
  double most = 0;
  ForEachRun(
      replicas,
      [&](size_t k, int64_t age) { return k < fast || age < 0 ? kFastSeconds : seconds(age); },
      [&](const TimedRun& run, uint64_t /*local_steps*/) {
        most = std::max(most, run.waited(0));
        EXPECT_EQ(run.taken(0), kTimedSteps);
        // The slow replica must still spend most of its time training.
        const double possible = 500 * kFastSeconds / seconds(kTimedSteps - kChangeStep);
        EXPECT_GT(run.taken(fast, kTimedSteps - 500), 0.85 * possible);
      });
  EXPECT_LT(most, 15);
}

TEST(SlowdownTest, OneOfThreeBecomesSlow) {
  for (const double seconds : {0.35, 0.5, 0.9})
    ExpectSmallCost(/*replicas=*/3, /*fast=*/2, [=](int64_t) { return seconds; });
}

TEST(SlowdownTest, OneOfThreeBecomesMuchSlower) {
  for (const double seconds : {2.5, 4.0})
    ExpectSmallCost(/*replicas=*/3, /*fast=*/2, [=](int64_t) { return seconds; });
}

TEST(SlowdownTest, SeveralBecomeSlow) {
  for (const auto& [replicas, fast] : {std::pair{2, 1}, {4, 2}, {4, 1}, {16, 12}}) {
    SCOPED_TRACE(testing::Message() << fast << " of " << replicas << " stay fast");
    ExpectSmallCost(replicas, fast, [](int64_t) { return 0.9; });
  }
}

TEST(SlowdownTest, OneBecomesSlowGradually) {
  for (const double steps : {40, 200, 600}) {
    SCOPED_TRACE(steps);
    ExpectSmallCost(/*replicas=*/3, /*fast=*/2, [=](int64_t age) {
      return kFastSeconds + 0.65 * std::min(static_cast<double>(age) / steps, 1.0);
    });
  }
}

TEST(SlowdownTest, OneThatIsFastAgainSoonTakesEveryStep) {
  ForEachRun(
      3, [](size_t k, int64_t age) { return k == 2 && age >= 0 && age < 400 ? 0.9 : kFastSeconds; },
      [](const TimedRun& run, uint64_t /*local_steps*/) {
        EXPECT_LT(run.waited(0), 15);
        // While it is slow, replica 2 has time for 0.25 / 0.9 of the 400 steps: over a quarter.
        EXPECT_GT(run.taken(2), kTimedSteps - 400 + 400 / 4 - 10);
        EXPECT_EQ(run.taken(2, 1000), kTimedSteps - 1000);
      });
}

TEST(SlowdownTest, IfAllBecomeSlowTheyLoseAtMostAFewStrides) {
  ForEachRun(
      3, [](size_t, int64_t age) { return age >= 0 ? 0.9 : kFastSeconds; },
      [](const TimedRun& run, uint64_t local_steps) {
        EXPECT_GE(run.taken(0), kTimedSteps - local_steps);
      });
}

TEST(SlowdownTest, PausesAndUnevenBatchesAreNoSlowness) {
  const auto takes_all = [](const TimedRun& run, uint64_t /*local_steps*/) {
    EXPECT_EQ(run.taken(2), kTimedSteps);
  };
  ForEachRun(
      3, [](size_t k, int64_t age) { return k == 2 && (age == 0 || age == 1) ? 4 : kFastSeconds; },
      takes_all);
  ForEachRun(
      3, [](size_t, int64_t age) { return age % 16 == 0 ? 3 : kFastSeconds; }, takes_all);
  std::mt19937_64 random(1);
  ForEachRun(
      3, [&](size_t, int64_t) { return 1 + static_cast<double>(random() % 1000) / 1000; },
      takes_all);
}

}  // namespace
}  // namespace weightmesh::client
