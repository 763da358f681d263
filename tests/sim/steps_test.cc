// Checks in the simulator that a run which counts its steps keeps the most trained weights through
// kills, restarts, partitions and pauses.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. A *founder*
// is a replica that is there when the run begins, and a *joiner* comes later. To *mix* is to
// average with a peer's weights. A *lineage* identifies the weights that descend from one initial
// model.
//
// A model is two numbers, which are mixed like weights. `origin` is its initial value, which shows
// whose weights it descends from. Each step adds 1 to `training`.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdlib>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/base/hash.h"
#include "tests/sim/trainers/step_trainer.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {
namespace {

constexpr absl::Duration kPollTime = absl::Milliseconds(40);
constexpr absl::Duration kStepTime = absl::Milliseconds(120);

// One daemon and one trainer on each machine. The run begins once `replicas_min` trainers are
// there. A test fails if the run's step goes back, or if two lineages are averaged.
class Machines {
 public:
  Machines(uint64_t seed, uint32_t count, uint32_t replicas_min, uint32_t spares = 0)
      : sim_(OptionsOf(seed, count + spares)), trainers_(count) {
    founding_ = {.config = sim_.options().run,
                 .schema_digest = Digest{1, 2},
                 .weights_digest = kWeightsCopied,
                 .start_round = kNoRound,
                 .parameters = 2,
                 .segments = 2};
    founding_.config.replicas_min = replicas_min;
    sim_.StartNodes();
  }

  Simulator& sim() { return sim_; }
  uint32_t size() const { return static_cast<uint32_t>(trainers_.size()); }
  StepTrainer& trainer(uint32_t k) { return *trainers_[k]; }
  // The highest step at which two replicas have mixed.
  uint64_t run_step() const { return run_step_; }
  // For a test that kills all trainers that have reached that step.
  void AllowLostSteps() { may_lose_steps_ = true; }

  // Without a checkpoint the trainer has initial weights of its own.
  void StartTrainer(uint32_t k, StepModel checkpoint = {}, absl::Duration step_time = kStepTime) {
    StartTrainerOn(k, k, checkpoint, step_time);
  }
  void StartTrainerOn(uint32_t node, uint32_t k, StepModel checkpoint, absl::Duration step_time) {
    if (checkpoint.step == 0)
      checkpoint.origin = std::ldexp(1, static_cast<int>(ever_started_.size()));
    trainers_[k] =
        ever_started_
            .emplace_back(std::make_unique<StepTrainer>(
                &sim_.node(node), absl::StrCat("machine ", k), founding_, checkpoint, step_time))
            .get();
  }
  void StartTrainers() {
    for (uint32_t k = 0; k < size(); ++k) StartTrainer(k);
  }

  // The highest step among the living trainers, except `left_out`.
  uint64_t HighestStep(uint32_t left_out = UINT32_MAX) {
    uint64_t step = 0;
    for (uint32_t k = 0; k < size(); ++k) {
      if (k != left_out && Lives(k)) step = std::max(step, trainer(k).model().step);
    }
    return step;
  }
  bool Lives(uint32_t k) { return trainers_[k] != nullptr && trainer(k).is_alive(); }

  // Runs until `done`, or returns false after `limit`.
  bool Run(
      absl::Duration limit, const std::function<bool()>& done = [] { return false; }) {
    for (const absl::Duration end = sim_.elapsed() + limit; sim_.elapsed() < end;) {
      if (done()) return true;
      sim_.RunFor(kPollTime);
      for (uint32_t k = 0; k < size(); ++k) Poll(k);
      if (HighestStep() < run_step_ && !may_lose_steps_)
        Fail(absl::StrCat("step ", run_step_, " became ", HighestStep()));
    }
    return false;
  }
  // Runs until all trainers have one lineage, count each other, and have mixed since the call.
  bool Reunite(absl::Duration limit) {
    return Run(limit, [this, since = sim_.elapsed()] {
      return std::all_of(trainers_.begin(), trainers_.end(), [&](const StepTrainer* each) {
        return each->shared_at() > since && each->lineage() != 0 &&
               each->lineage() == trainers_[0]->lineage() && each->replicas() == size();
      });
    });
  }

 private:
  static SimOptions OptionsOf(uint64_t seed, uint32_t count) {
    SimOptions options;
    options.seed = seed;
    options.nodes = options.seeds = count;
    options.segments = 2;
    options.keepalive = absl::Seconds(2);
    options.run.counts_steps = true;
    options.run.round_deadline = absl::Seconds(1);
    return options;
  }

  void Poll(uint32_t k) {
    if (!Lives(k)) return;
    trainer(k).Poll(sim_.elapsed());
    run_step_ = std::max(run_step_, trainer(k).shared_step());
    // Initial values are distinct powers of two, so the mean of two of them is not a power of two.
    int exponent = 0;
    if (std::frexp(trainer(k).model().origin, &exponent) != 0.5) Fail("two models were averaged");
  }
  void Fail(const std::string& what) {
    if (std::exchange(has_failed_, true)) return;
    ADD_FAILURE() << "seed " << sim_.options().seed << ", after " << sim_.elapsed() << ": " << what;
  }

  std::vector<std::unique_ptr<StepTrainer>> ever_started_;
  Simulator sim_;
  FoundingRecord founding_;
  std::vector<StepTrainer*> trainers_;
  uint64_t run_step_ = 0;
  bool may_lose_steps_ = false;
  bool has_failed_ = false;
};

TEST(Steps, TheFounderWithTheNewestCheckpointWins) {
  for (uint32_t best = 0; best < 3; ++best) {
    Machines machines(best + 1, /*count=*/3, /*replicas_min=*/3);
    machines.StartTrainer(best, {.step = 300, .origin = 1024, .training = 300});
    machines.StartTrainer((best + 1) % 3, {.step = 200, .origin = 512, .training = 200});
    machines.StartTrainer((best + 2) % 3);
    ASSERT_TRUE(machines.Reunite(absl::Seconds(5)));
    for (uint32_t k = 0; k < 3; ++k) {
      EXPECT_EQ(machines.trainer(k).model().origin, 1024);
      // Reunite returns at the first mix, one step after the checkpoint.
      EXPECT_EQ(machines.trainer(k).model().step, 301U);
    }
  }
}

TEST(Steps, AJoinerWithANewerCheckpointBringsItsWeights) {
  Machines machines(/*seed=*/1, /*count=*/3, /*replicas_min=*/2);
  for (uint32_t k = 0; k < 2; ++k) machines.StartTrainer(k);
  machines.Run(absl::Seconds(5));
  machines.StartTrainer(2, {.step = 1000, .origin = 1024, .training = 1000});
  ASSERT_TRUE(machines.Reunite(absl::Seconds(10)));
  for (uint32_t k = 0; k < 3; ++k) EXPECT_GE(machines.trainer(k).model().training, 1000);
}

// `outside_steps` marks a checkpoint's steps as taken in another run. Its trainer joins a running
// run, or founds one beside a checkpoint of this run, or founds one beside fresh weights (k / 3).
// Its weights must win only in the last case. Each machine plays that trainer once (k % 3).
TEST(Steps, ACheckpointOfAnotherRunBeginsARunAndReplacesNone) {
  const StepModel foreign = {.step = 1000, .origin = 1024, .training = 1000, .outside_steps = 1000};
  const StepModel own = {.step = 200, .origin = 512, .training = 200};
  for (uint32_t k = 0; k < 9; ++k) {
    const bool joins = k / 3 == 0;
    const bool meets_own = k / 3 == 1;
    Machines machines(k + 1, /*count=*/3, joins ? 2 : 3);
    machines.StartTrainer((k + 1) % 3, meets_own ? own : StepModel{});
    machines.StartTrainer((k + 2) % 3);
    machines.Run(absl::Seconds(5));
    machines.StartTrainer(k % 3, foreign);
    ASSERT_TRUE(machines.Reunite(absl::Seconds(10))) << k;
    EXPECT_EQ(machines.trainer(0).model().origin == foreign.origin, !joins && !meets_own) << k;
    EXPECT_EQ(machines.trainer(0).model().origin == own.origin, meets_own) << k;
  }
}

// A replica is *apart* while its model does not count as the run's, because it is cut off from most
// replicas or has missed their training.
TEST(Steps, OnlyAPartWithLessThanHalfIsApart) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    const auto count = static_cast<uint32_t>(2 + seed % 5);
    const uint64_t far = 1 + Hash64({seed, seed}) % ((1U << count) - 2);  // a bit for each machine
    const auto is_far = [far](uint32_t k) { return (far >> k & 1) != 0; };
    const auto twice_far_count = static_cast<uint32_t>(2 * std::popcount(far));
    Machines machines(seed, count, count);
    machines.StartTrainers();
    machines.Run(absl::Seconds(5));
    machines.sim().Part([is_far](uint32_t a, uint32_t b) { return is_far(a) != is_far(b); });
    machines.Run(absl::Seconds(40));
    for (uint32_t k = 0; k < count; ++k) {
      EXPECT_EQ(machines.trainer(k).is_apart(),
                is_far(k) ? twice_far_count < count : twice_far_count > count)
          << "seed " << seed;
    }
    machines.sim().Part(nullptr);
    ASSERT_TRUE(machines.Reunite(absl::Minutes(2))) << "seed " << seed;
    machines.Run(absl::Seconds(1));
    for (uint32_t k = 0; k < count; ++k) EXPECT_FALSE(machines.trainer(k).is_apart());
  }
}

// A daemon reports the end of its trainer, unless it dies too. Unreported losses within a minute
// count as one partition, so these come 80 s apart.
TEST(Steps, ARunThatShrinksStaysTheRun) {
  for (const bool ends_are_reported : {true, false}) {
    Machines machines(/*seed=*/1, /*count=*/5, /*replicas_min=*/5);
    machines.StartTrainers();
    machines.Run(absl::Seconds(5));
    for (uint32_t k = 0; k < 3; ++k) {
      if (!ends_are_reported) machines.sim().node(k).Kill();
      machines.trainer(k).Kill();
      machines.Run(absl::Seconds(ends_are_reported ? 1 : 80));
      EXPECT_FALSE(machines.trainer(4).is_apart()) << k;
    }
  }
}

TEST(Steps, AReplicaThatHasMissedTheEndIsApartUntilItHasTrainedFurther) {
  Machines machines(/*seed=*/1, /*count=*/3, /*replicas_min=*/3);
  machines.StartTrainers();
  machines.Run(absl::Seconds(5));
  machines.trainer(0).PauseUntil(absl::Seconds(20));
  machines.Run(absl::Seconds(12));
  machines.AllowLostSteps();
  for (uint32_t k = 1; k < 3; ++k) machines.trainer(k).Kill();
  machines.Run(absl::Seconds(4));
  ASSERT_TRUE(machines.Run(absl::Minutes(1), [&] { return !machines.trainer(0).is_apart(); }));
  EXPECT_GT(machines.trainer(0).model().step, machines.run_step());
}

TEST(Steps, AReplicaWhosePartnerEndsDuringItsReturnIsApart) {
  Machines machines(/*seed=*/1, /*count=*/2, /*replicas_min=*/2);
  machines.StartTrainers();
  machines.Run(absl::Seconds(5));
  StepTrainer& late = machines.trainer(0);
  late.PauseUntil(absl::Seconds(25));
  // The lineage is 0 once the late replica has left the run in order to join it again.
  ASSERT_TRUE(machines.Run(absl::Minutes(1), [&] { return late.lineage() == 0; }));
  machines.trainer(1).Kill();
  ASSERT_TRUE(machines.Run(absl::Minutes(1), [&] { return late.replicas() == 1; }));
  machines.Run(absl::Seconds(3));
  ASSERT_TRUE(machines.Run(absl::Minutes(1), [&] { return !late.is_apart(); }));
  EXPECT_GT(late.model().step, machines.trainer(1).model().step);
}

TEST(Steps, TrainersFoundTheRunAgainSoonAfterAllDaemonsHaveRestarted) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    Machines machines(seed, /*count=*/5, /*replicas_min=*/5);
    machines.StartTrainers();
    machines.Run(absl::Seconds(5));
    for (uint32_t k = 0; k < 5; ++k) machines.sim().node(k).Kill();
    machines.Run(absl::Seconds(3));
    const uint64_t step = machines.HighestStep();
    for (uint32_t k = 0; k < 5; ++k) machines.sim().node(k).Start();
    ASSERT_TRUE(machines.Reunite(absl::Seconds(15))) << seed;
    for (uint32_t k = 0; k < 5; ++k) EXPECT_GE(machines.trainer(k).model().step, step);
  }
}

TEST(Steps, AFastLonerTakesTheWeightsOfThoseThatTrainedOnTogether) {
  Machines machines(/*seed=*/1, /*count=*/3, /*replicas_min=*/3);
  // Alone, this trainer steps three times as fast as the others.
  machines.StartTrainer(0, {}, kPollTime);
  for (uint32_t k = 1; k < 3; ++k) machines.StartTrainer(k);
  machines.Run(absl::Seconds(5));
  machines.sim().node(0).Kill();
  machines.Run(absl::Seconds(30));
  const uint64_t alone = machines.trainer(0).model().step;
  ASSERT_GT(alone, 2 * machines.run_step());
  machines.sim().node(0).Start();
  ASSERT_TRUE(machines.Reunite(absl::Seconds(15)));
  EXPECT_LT(machines.HighestStep(), alone);
}

// Cuts off the first `far` of `count` machines for `time`, while one side steps three times as fast
// as the other. Returns each side's step when the link comes back.
std::pair<uint64_t, uint64_t> PartAndHeal(Machines* machines, uint32_t far, bool are_far_faster,
                                          absl::Duration time) {
  for (uint32_t k = 0; k < machines->size(); ++k)
    machines->StartTrainer(k, {}, (k < far) == are_far_faster ? kPollTime : 2 * kStepTime);
  machines->Run(absl::Seconds(5));
  machines->sim().Part([far](uint32_t a, uint32_t b) { return (a < far) != (b < far); });
  machines->Run(time);
  machines->sim().Part(nullptr);
  return {machines->trainer(0).model().step, machines->trainer(far).model().step};
}

// Each step adds 1 to `training`, so that must equal the step.
void ExpectOneWholeModel(Machines* machines) {
  ASSERT_TRUE(machines->Reunite(absl::Seconds(30)));
  machines->Run(absl::Seconds(3));
  const auto highest = static_cast<double>(machines->HighestStep());
  for (uint32_t k = 0; k < machines->size(); ++k) {
    EXPECT_NEAR(static_cast<double>(machines->trainer(k).model().step), highest, 8) << k;
    EXPECT_NEAR(machines->trainer(k).model().training, highest, 8) << k;
  }
}

TEST(Steps, AFastMinorityOfAPartitionMakesNobodySkipTraining) {
  for (uint64_t seed = 1; seed <= 24; ++seed) {
    SCOPED_TRACE(absl::StrCat("seed ", seed));
    const auto count = static_cast<uint32_t>(3 + seed % 4);
    Machines machines(seed, count, count);
    machines.AllowLostSteps();
    const auto [far_step, near_step] =
        PartAndHeal(&machines, (count - 1) / 2, true, absl::Seconds(seed % 3 == 0 ? 8 : 40));
    ASSERT_GT(far_step, near_step + 20);
    const absl::Duration healed_at = machines.sim().elapsed();
    ExpectOneWholeModel(&machines);
    const auto steps = static_cast<uint64_t>((machines.sim().elapsed() - healed_at) / kStepTime);
    EXPECT_LE(machines.HighestStep(), near_step + steps);
    EXPECT_FALSE(machines.trainer(count - 1).is_apart());
  }
}

TEST(Steps, ASlowSideOfAPartitionTakesTheWeightsOfALargerOrEqualOne) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    SCOPED_TRACE(absl::StrCat("seed ", seed));
    const auto count = static_cast<uint32_t>(2 + seed % 4);
    Machines machines(seed, count, count);
    const auto [far_step, near_step] = PartAndHeal(&machines, count / 2, false, absl::Seconds(30));
    ASSERT_GT(near_step, far_step + 20);
    ExpectOneWholeModel(&machines);
  }
}

TEST(Steps, AFounderWithALongFirstStepDoesNotMixItsInitialWeights) {
  Machines machines(/*seed=*/1, /*count=*/3, /*replicas_min=*/3);
  machines.StartTrainers();
  ASSERT_TRUE(machines.Run(absl::Seconds(5), [&] { return machines.trainer(0).lineage() != 0; }));
  machines.trainer(0).PauseUntil(machines.sim().elapsed() + absl::Seconds(20));
  machines.Run(absl::Seconds(19));
  const double training = machines.trainer(1).model().training;
  ASSERT_TRUE(machines.Reunite(absl::Seconds(10)));
  for (uint32_t k = 0; k < 3; ++k) EXPECT_GE(machines.trainer(k).model().training, training);
}

TEST(Steps, ANewMachineTakesTheNameOfOneThatHasVanished) {
  for (uint32_t seed = 1; seed <= 20; ++seed) {
    SCOPED_TRACE(absl::StrCat("seed ", seed));
    Machines machines(seed, /*count=*/3, /*replicas_min=*/3, /*spares=*/1);
    machines.StartTrainers();
    ASSERT_TRUE(machines.Reunite(absl::Seconds(5)));
    machines.sim().node(2).Kill();
    machines.trainer(2).Kill();
    machines.Run(absl::Seconds(1 + seed / 2));
    machines.StartTrainerOn(3, 2, {}, kStepTime);
    machines.Run(absl::Seconds(10));
    EXPECT_TRUE(machines.Reunite(absl::Seconds(1)));
  }
}

// Injects one random fault or repair. The last trainer with the run's weights is never killed.
// `disks` holds each machine's last checkpoint.
void Disturb(Machines* machines, CounterRng* rng, std::vector<StepModel>* disks) {
  Simulator& sim = machines->sim();
  const auto below = [rng](uint32_t bound) { return static_cast<uint32_t>(rng->Unit() * bound); };
  const uint32_t k = below(machines->size());
  const bool is_needed = machines->HighestStep(k) < machines->run_step();
  switch (below(8)) {
    case 0:  // a trainer dies
      if (machines->Lives(k) && !is_needed) machines->trainer(k).Kill();
      break;
    case 1:
    case 2:  // a trainer saves, or a dead one restarts
      if (machines->Lives(k)) {
        (*disks)[k] = machines->trainer(k).model();
      } else {
        machines->StartTrainer(k, below(2) == 0 ? (*disks)[k] : StepModel{});
      }
      break;
    case 3:
    case 4:  // a daemon dies or restarts
      if (!sim.node(k).process().is_up() && below(3) == 0) sim.node(k).LoseDisk();
      sim.node(k).process().is_up() ? sim.node(k).Kill() : sim.node(k).Start();
      break;
    case 5:  // all daemons die, and most restart
      for (uint32_t node = 0; node < machines->size(); ++node) {
        if (sim.node(node).process().is_up()) sim.node(node).Kill();
        if (below(4) == 0) sim.node(node).LoseDisk();
        if (below(4) != 0) sim.node(node).Start();
      }
      break;
    case 6:  // a new partition, or none
      sim.Part([side = below(2) * below(1U << machines->size())](uint32_t a, uint32_t b) {
        return (side >> a & 1) != (side >> b & 1);
      });
      break;
    default:  // a trainer pauses
      if (machines->Lives(k))
        machines->trainer(k).PauseUntil(sim.elapsed() + absl::Seconds(below(6)));
  }
}

// WEIGHTMESH_SIM_SEED=7 runs one seed alone.
TEST(Steps, TheRunsStepNeverGoesBack) {
  const char* const only = std::getenv("WEIGHTMESH_SIM_SEED");  // NOLINT(concurrency-mt-unsafe)
  const uint64_t first = only != nullptr ? std::stoull(only) : 1;
  for (uint64_t seed = first; seed <= (only != nullptr ? first : 1000); ++seed) {
    SCOPED_TRACE(absl::StrCat("seed ", seed));
    CounterRng rng(seed);
    const auto count = static_cast<uint32_t>(2 + seed % 3);
    Machines machines(seed, count, static_cast<uint32_t>(1 + seed / 3 % count));
    std::vector<StepModel> disks(count);
    machines.StartTrainers();
    machines.Run(absl::Seconds(4));
    for (int fault = 0; fault < 14; ++fault) {
      Disturb(&machines, &rng, &disks);
      machines.Run(absl::Seconds(3 * rng.Unit()));
    }
    machines.sim().Part(nullptr);
    for (uint32_t k = 0; k < count; ++k) {
      if (!machines.sim().node(k).process().is_up()) machines.sim().node(k).Start();
      if (!machines.Lives(k)) machines.StartTrainer(k);
    }
    EXPECT_TRUE(machines.Reunite(absl::Seconds(30)));
    EXPECT_EQ(absl::StrJoin(machines.sim().ledger().violations(), "; "), "");
  }
}

}  // namespace
}  // namespace weightmesh::sim
