// Tests the life cycle of jobs of `weightmesh run` in the simulator: machines come back, arrive
// after the end, fail before the start, or begin another job with the same secret token.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. Each
// SimLaunch imitates one launcher, and its Line describes the command and the script. Machine 0 is
// the *first* machine, which opens the job, and the others name it in --join. A restarted daemon is
// a new *node*.
//
// For example, the Line {.replicas = 2, .steps = 20, .before = 5 s, .after = 9 s} is a script that
// sets up for 5 s, waits for a second replica, trains to step 20, and exits 9 s later. By default a
// script needs one replica and never ends. A step takes 120 ms, and `.model` is a checkpoint.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <functional>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"
#include "tests/sim/world/launched_machines.h"

namespace weightmesh::sim::job_test {

using End = SimLaunch::End;
using ::testing::Contains;
using ::testing::HasSubstr;

constexpr absl::Duration kSecond = absl::Seconds(1);
constexpr absl::Duration kComesBackWithin = absl::Seconds(10);

// The origin shows from which initial weights a model descends. Each launch has its own, unless its
// Line gives one.
double OriginOf(const SimLaunch& launch) { return launch.trainer()->model().origin; }
uint64_t StepOf(const SimLaunch& launch) { return launch.trainer()->model().step; }

std::function<bool()> AreGone(std::vector<SimLaunch*> launches) {
  return [launches = std::move(launches)] {
    return std::ranges::all_of(launches, &SimLaunch::is_gone);
  };
}

// Starts `count` machines with the same line, and waits until they train together.
std::vector<SimLaunch*> Train(LaunchedMachines* machines, uint32_t count, Line line) {
  std::vector<SimLaunch*> all;
  for (; line.machine < count; ++line.machine) all.push_back(&machines->Start(line));
  // Mix runs until all count each other as replicas, and each has averaged with a peer.
  EXPECT_TRUE(machines->Mix(all, 15 * kSecond));
  return all;
}

TEST(Job, EachMachineComesBackAsANewNodeHoweverLongItWasAway) {
  for (const uint32_t replicas : {1U, 3U}) {
    for (const absl::Duration away : {absl::ZeroDuration(), 20 * kSecond, absl::Minutes(11)}) {
      SCOPED_TRACE(absl::StrCat(replicas, " replicas, away for ", absl::FormatDuration(away)));
      LaunchedMachines machines(replicas);
      std::vector<SimLaunch*> all = Train(&machines, 3, {.replicas = replicas});
      const double origin = OriginOf(*all[1]);
      for (const uint32_t machine : {0U, 2U}) {
        all[machine]->Kill();
        machines.Run(machine == 0 ? away : kSecond);
        const uint64_t step = StepOf(*all[1]);
        SimLaunch& again = machines.Start({.machine = machine, .replicas = replicas});
        all[machine] = &again;
        ASSERT_TRUE(machines.Run(kComesBackWithin, [&] { return again.has_trained(); }));
        EXPECT_GE(StepOf(again), step);
        EXPECT_EQ(OriginOf(again), origin);
        ASSERT_TRUE(machines.Mix(all, kComesBackWithin));
      }
    }
  }
}

// Machine 2 names the dead machine 0 in --join, so it can return only if machine 1 calls it.
TEST(Job, AMachineComesBackAlthoughTheOneInItsLineIsGone) {
  LaunchedMachines machines(/*seed=*/1);
  const std::vector<SimLaunch*> all = Train(&machines, 3, {.replicas = 3});
  all[0]->Kill();
  all[2]->Kill();
  machines.Run(30 * kSecond);
  EXPECT_TRUE(
      machines.Mix({all[1], &machines.Start({.machine = 2, .replicas = 3})}, kComesBackWithin));
}

// Otherwise the slower machine's launcher would warn of a lost machine, although that has finished.
// `ends_at` is 0 until the daemon knows that a trainer has finished.
TEST(Job, ALauncherLearnsOfTheEndBeforeTheFinishedMachineIsGone) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    LaunchedMachines machines(seed);
    SimLaunch& first = machines.Start({.replicas = 2, .steps = 10 + seed});
    SimLaunch& slow =
        machines.Start({.machine = 1, .replicas = 2, .steps = 10 + seed, .after = 9 * kSecond});
    ASSERT_TRUE(machines.Run(30 * kSecond, [&] { return first.end() == End::kFinished; }));
    machines.sim().RunFor(absl::Milliseconds(20));
    EXPECT_NE(slow.node().job().record.ends_at, 0u) << seed;
  }
}

// A launcher that takes the first machine for lost leaves a file that makes that machine refuse its
// next job. The machines finish up to 300 ms apart, so some leave while others still say goodbye.
TEST(Job, AFirstMachineThatFinishesWithTheOthersIsNeverTakenForLost) {
  for (const uint32_t count : {2U, 3U}) {
    for (int lead = -100; lead <= 100; ++lead) {
      SCOPED_TRACE(absl::StrCat(count, " machines, lead ", lead));
      LaunchedMachines machines(/*seed=*/1000 + lead);
      const std::vector<SimLaunch*> all = Train(&machines, count, {.replicas = count});
      // The training ends, but the launches stay until Finish.
      for (SimLaunch* launch : all) launch->RestartTrainer({}, absl::Hours(1));
      machines.Run(kSecond);
      machines.sim().Disorder(absl::Milliseconds(100), /*duplicate=*/0);
      const std::vector<SimLaunch*> first = {all[0]};
      const std::vector<SimLaunch*> others(all.begin() + 1, all.end());
      for (SimLaunch* launch : lead > 0 ? first : others) launch->Finish();
      machines.sim().RunFor(std::abs(lead) * absl::Milliseconds(3));
      for (SimLaunch* launch : lead > 0 ? others : first) launch->Finish();
      ASSERT_TRUE(machines.Run(20 * kSecond, AreGone(all)));
      for (const SimLaunch* other : others) EXPECT_FALSE(other->node().job().first_node_is_lost);
    }
  }
}

// A *seed* is an address by which daemons find the mesh, here that of node 0. A new daemon that
// knows nobody appears at a lost node's address. The mesh may take it in only at the seed's
// address, because any other may belong to another mesh by now.
TEST(Job, WithoutALauncherOnlyASeedComesBackAsANewNode) {
  for (const uint32_t lost : {0U, 1U}) {
    SimOptions options;
    options.nodes = 4;
    Simulator sim(options);
    for (uint32_t k = 0; k < 3; ++k) sim.node(k).Start();
    sim.RunFor(3 * kSecond);
    sim.node(lost).Kill();
    sim.node(3).MoveTo(World::AddressOf(lost));
    sim.node(3).SetSeeds({World::AddressOf(lost)});
    sim.node(3).Start();
    sim.RunFor(3 * kSecond);
    EXPECT_EQ(sim.node(2).core().Knows(sim.node(3).id()), lost == 0);
  }
}

TEST(Job, AMachineThatJoinsWaitsForTheTrainerOfTheFirstOne) {
  LaunchedMachines machines(/*seed=*/1);
  SimLaunch& first = machines.Start(
      {.model = {.step = 500, .origin = 1024, .training = 500}, .before = 30 * kSecond});
  SimLaunch& quick = machines.Start({.machine = 1});
  EXPECT_FALSE(machines.Run(29 * kSecond, [&] { return quick.has_trained(); }));
  ASSERT_TRUE(machines.Mix({&first, &quick}, 10 * kSecond));
  EXPECT_EQ(OriginOf(quick), 1024);
}

TEST(Job, AFirstMachineMayOnlyRelayForOthers) {
  LaunchedMachines machines(/*seed=*/1);
  machines.Start({.replicas = 2, .before = absl::Hours(1)});
  const std::vector<SimLaunch*> all = {&machines.Start({.machine = 1, .replicas = 2}),
                                       &machines.Start({.machine = 2, .replicas = 2})};
  ASSERT_TRUE(machines.Mix(all, 15 * kSecond));
  // Both trainers restart without a checkpoint ({}), and must not begin the run again from nothing.
  for (SimLaunch* launch : all) launch->RestartTrainer({}, kSecond);
  EXPECT_FALSE(machines.Mix(all, 30 * kSecond));
  all[0]->RestartTrainer({.step = 40, .origin = 1024, .training = 40}, kSecond);
  EXPECT_TRUE(machines.Mix(all, 15 * kSecond));
}

// The machine's arrival is tried at each moment from before the last step until the first machine
// has gone.
TEST(Job, AMachineThatComesAsTheJobEndsNeverTrainsAlone) {
  int too_late = 0;
  for (const StepModel checkpoint :
       {StepModel{}, StepModel{.step = 10, .origin = 1, .training = 10}}) {
    for (int tenths = 0; tenths < 80; tenths += 3) {
      SCOPED_TRACE(absl::StrCat("step ", checkpoint.step, ", ", tenths, " tenths"));
      LaunchedMachines machines(/*seed=*/1);
      SimLaunch& first = machines.Start({.steps = 30, .after = 3 * kSecond});
      machines.Run(10 * kSecond, [&] { return first.has_trained() && StepOf(first) >= 15; });
      SimLaunch& late = machines.Start(
          {.machine = 1, .steps = 30, .model = checkpoint, .before = tenths * kSecond / 10});
      ASSERT_TRUE(machines.Run(20 * kSecond, AreGone({&first, &late})));
      // kOver: the launcher has found that the job had already ended.
      EXPECT_EQ(late.end(), late.has_trained() ? End::kFinished : End::kOver);
      EXPECT_TRUE(!late.has_trained() || late.trainer()->model().training >= 15);
      too_late += late.end() == End::kOver;
    }
  }
  // Most of the 54 arrivals must really have come after the end.
  EXPECT_GT(too_late, 30);
}

TEST(Job, AMachineThatWasLostShortlyBeforeTheEndIsToldOfItAndRunsNoTrainer) {
  for (const uint32_t lost : {0U, 1U}) {
    LaunchedMachines machines(/*seed=*/1);
    const std::vector<SimLaunch*> all = Train(&machines, 2, {.steps = 60});
    machines.Run(20 * kSecond, [&] { return StepOf(*all[0]) >= 55; });
    all[lost]->Kill();
    SimLaunch& last = *all[1 - lost];
    machines.Run(8 * kSecond);
    // The finished daemon stays up to 15 s, to tell the lost machine that the job is over (kOver).
    ASSERT_EQ(last.end(), End::kFinished);
    EXPECT_EQ(last.node().job().first_node_is_lost, lost == 0);
    SimLaunch& again = machines.Start({.machine = lost});
    ASSERT_TRUE(machines.Run(6 * kSecond, AreGone({&last, &again})));
    EXPECT_EQ(again.end(), End::kOver);
    EXPECT_FALSE(again.has_trained());
    // The first machine starts its script at once, and any other only after it has met the job.
    EXPECT_EQ(again.has_started_trainer(), lost == 0);
  }
}

// Each machine runs three experiments in a loop, and one of them evaluates for a while after each.
TEST(Job, JobsThatFollowEachOtherShareNothing) {
  constexpr uint32_t kMachines = 3;
  constexpr uint32_t kJobs = 3;
  for (uint32_t slow = 0; slow < kMachines; ++slow) {
    for (const uint32_t replicas : {1U, kMachines}) {
      SCOPED_TRACE(absl::StrCat("machine ", slow, " is slow; ", replicas, " replicas"));
      LaunchedMachines machines(slow + 1);
      std::vector<std::vector<SimLaunch*>> launches(kMachines);
      ASSERT_TRUE(machines.Run(absl::Minutes(3), [&] {
        bool are_done = true;
        for (uint32_t machine = 0; machine < kMachines; ++machine) {
          std::vector<SimLaunch*>& own = launches[machine];
          const bool is_idle = own.empty() || own.back()->is_gone();
          are_done &= is_idle && own.size() == kJobs;
          if (!is_idle || own.size() == kJobs) continue;
          own.push_back(&machines.Start(
              {.machine = machine,
               .replicas = replicas,
               .steps = 100,
               .model = {.step = 0, .origin = static_cast<double>(1U << own.size()), .training = 0},
               .after = (machine == slow ? 6 : 0) * kSecond}));
        }
        return are_done;
      }));
      for (const std::vector<SimLaunch*>& own : launches) {
        for (uint32_t job = 0; job < kJobs; ++job) {
          ASSERT_EQ(own[job]->end(), End::kFinished) << "job " << job;
          EXPECT_EQ(OriginOf(*own[job]), 1U << job);
          EXPECT_GT(own[job]->trainer()->shared_step(), 0U);
        }
      }
    }
  }
}

TEST(Job, TheFirstMachinesNextJobStaysApartFromOneThatGoesOn) {
  LaunchedMachines machines(/*seed=*/1);
  SimLaunch& first = machines.Start({.replicas = 2, .steps = 20});
  SimLaunch& other = machines.Start({.machine = 1, .replicas = 2});
  ASSERT_TRUE(machines.Run(20 * kSecond, AreGone({&first})));
  SimLaunch& next = machines.Start({});
  machines.Run(30 * kSecond);
  ASSERT_TRUE(next.trains());
  // shared_step() is the last step at which it has averaged with another replica.
  EXPECT_EQ(next.trainer()->shared_step(), 0U);
  EXPECT_NE(OriginOf(next), OriginOf(other));
}

// The first machine returns with another machine id, as in a new container. The other machine still
// evaluates the finished job's model.
TEST(Job, TheNextJobMayComeFromAFirstMachineWithAnotherIdentity) {
  LaunchedMachines machines(/*seed=*/1);
  SimLaunch& first = machines.Start({.replicas = 2, .steps = 20});
  machines.Start({.machine = 1, .replicas = 2, .steps = 20, .after = absl::Minutes(1)});
  ASSERT_TRUE(machines.Run(20 * kSecond, AreGone({&first})));
  SimLaunch& next = machines.Start({.steps = 20, .identity = 99});
  ASSERT_TRUE(machines.Run(30 * kSecond, AreGone({&next})));
  ASSERT_EQ(next.end(), End::kFinished);
  EXPECT_NE(OriginOf(next), OriginOf(first));
}

TEST(Job, AMachineThatHasHelpedForAWhileMayHelpAgain) {
  LaunchedMachines machines(/*seed=*/1);
  SimLaunch& first = machines.Start({});
  SimLaunch& helper = machines.Start({.machine = 1, .steps = 30});
  ASSERT_TRUE(machines.Run(20 * kSecond, AreGone({&helper})));
  EXPECT_TRUE(machines.Mix({&first, &machines.Start({.machine = 1})}, kComesBackWithin));
}

TEST(Job, TheMachinesThatAreLeftResumeFromACheckpointButNotFromNothing) {
  LaunchedMachines machines(/*seed=*/1);
  const std::vector<SimLaunch*> all = Train(&machines, 3, {.replicas = 3});
  all[0]->Kill();
  for (const uint32_t k : {1U, 2U}) all[k]->RestartTrainer({}, kSecond);
  EXPECT_FALSE(machines.Run(30 * kSecond, [&] { return all[1]->trains() || all[2]->trains(); }));
  all[2]->RestartTrainer({.step = 40, .origin = 1024, .training = 40}, kSecond);
  ASSERT_TRUE(machines.Mix({all[1], all[2]}, kComesBackWithin));
  EXPECT_EQ(OriginOf(*all[1]), 1024);
}

// With is_fixed no machine replaces a lost one, as under Slurm. kHopeless: the job can never start.
TEST(Job, ATrainerThatFailsBeforeTheStartEndsTheWaitOfFixedMachines) {
  for (uint32_t failing = 0; failing < 4; ++failing) {
    LaunchedMachines machines(failing + 1);
    std::vector<SimLaunch*> all;
    all.reserve(4);
    for (uint32_t k = 0; k < 4; ++k) {
      all.push_back(&machines.Start({.machine = k,
                                     .replicas = 4,
                                     .before = (k == failing ? 0 : 2 * k) * kSecond,
                                     .fails = k == failing,
                                     .is_fixed = true}));
    }
    ASSERT_TRUE(machines.Run(15 * kSecond, AreGone(all))) << failing;
    for (const SimLaunch* launch : all) {
      if (launch == all[failing]) continue;
      EXPECT_EQ(launch->end(), End::kHopeless);
      EXPECT_THAT(launch->hopeless(), HasSubstr(absl::StrCat("machine ", failing)));
    }
  }
}

TEST(Job, AFailureCountsNoMoreIfItsMachineIsBackOrNotNeeded) {
  for (const uint32_t replicas : {1U, 3U}) {
    LaunchedMachines machines(/*seed=*/1);
    SimLaunch& first = machines.Start({.replicas = replicas, .before = 5 * kSecond});
    SimLaunch& failed = machines.Start({.machine = 1, .replicas = replicas, .fails = true});
    ASSERT_TRUE(machines.Run(3 * kSecond, AreGone({&failed})));
    std::vector<SimLaunch*> all = {&first};
    if (replicas > 1) all.push_back(&machines.Start({.machine = 1, .replicas = replicas}));
    machines.Run(20 * kSecond);
    all.push_back(&machines.Start({.machine = 2, .replicas = replicas}));
    EXPECT_TRUE(machines.Mix(all, kComesBackWithin));
  }
}

TEST(Job, AMachineThatDiesBeforeTheStartEndsTheWaitOnlyIfNoneCanReplaceIt) {
  for (const bool is_fixed : {false, true}) {
    LaunchedMachines machines(/*seed=*/1);
    SimLaunch& first = machines.Start({.replicas = 2, .is_fixed = is_fixed});
    SimLaunch& other =
        machines.Start({.machine = 1, .replicas = 2, .before = 9 * kSecond, .is_fixed = is_fixed});
    machines.Run(3 * kSecond);
    other.Kill();
    machines.Run(15 * kSecond);
    EXPECT_EQ(first.end(), is_fixed ? End::kHopeless : End::kNone);
  }
}

TEST(Job, MachinesThatWaitInDifferentRunsAreTold) {
  for (const uint32_t replicas : {1U, 2U}) {
    LaunchedMachines machines(/*seed=*/1);
    SimLaunch& first = machines.Start({.replicas = replicas, .run_id = "monday"});
    SimLaunch& other = machines.Start({.machine = 1, .replicas = replicas, .run_id = "tuesday"});
    machines.Run(10 * kSecond);
    EXPECT_FALSE(other.has_trained());
    EXPECT_THAT(other.node().log(), Contains(HasSubstr("waits in run tuesday, but launch")));
    if (replicas == 1) continue;
    EXPECT_THAT(first.node().log(), Contains(HasSubstr("is in run tuesday")));
  }
}

// Kills machines at random, and restarts their commands as a supervisor would. One machine that
// holds the weights is always spared.
class Supervised {
 public:
  static constexpr uint32_t kMachines = 4;
  static constexpr uint64_t kSteps = 250;

  explicit Supervised(uint64_t seed)
      : machines_(seed), random_(seed), replicas_(seed % 2 == 0 ? 1 : kMachines) {
    all_ = Train(&machines_, kMachines, {.replicas = replicas_, .steps = kSteps});
    origin_ = OriginOf(*all_[0]);
  }

  void RunToEnd() {
    ASSERT_TRUE(machines_.Run(absl::Minutes(5), [this] {
      Check();
      Disturb();
      return ::testing::Test::HasFailure() ||
             std::ranges::all_of(all_, [](const SimLaunch* launch) {
               return launch->is_gone() && launch->end() != End::kKilled;
             });
    }));
    EXPECT_GE(step_, kSteps);
  }

 private:
  // Expects that all models descend from the first one, and that the run's step has not gone back.
  void Check() {
    uint64_t highest = 0;
    for (const SimLaunch* launch : all_) {
      if (!launch->has_trained()) continue;
      EXPECT_EQ(OriginOf(*launch), origin_);
      highest = std::max(highest, StepOf(*launch));
      step_ = std::max(step_, std::min(launch->trainer()->shared_step(), StepOf(*launch)));
      if (launch->end() == End::kFinished) step_ = kSteps;
    }
    EXPECT_GE(highest + 1, step_);
  }

  void Disturb() {
    const auto machine = static_cast<uint32_t>(random_.Below(kMachines));
    SimLaunch*& launch = all_[machine];
    if (launch->end() == End::kKilled) {
      if (random_.Unit() > 0.2) return;
      launch = &machines_.Start({.machine = machine,
                                 .replicas = replicas_,
                                 .steps = kSteps,
                                 .before = 3 * random_.Unit() * kSecond});
      return;
    }
    const bool is_spared = std::ranges::none_of(all_, [&](const SimLaunch* other) {
      return other != launch && other->trains() && StepOf(*other) + 1 >= step_;
    });
    const bool has_room = machines_.launches().size() + kMachines < LaunchedMachines::kLaunchesMax;
    if (launch->end() != End::kNone || is_spared || !has_room || random_.Unit() > 0.02) return;
    if (random_.Unit() < 0.5) return launch->Kill();
    launch->RestartTrainer({}, 3 * random_.Unit() * kSecond);
  }

  LaunchedMachines machines_;
  CounterRng random_;
  const uint32_t replicas_;
  std::vector<SimLaunch*> all_;
  double origin_ = 0;
  uint64_t step_ = 0;  // the highest that two replicas have shared
};

TEST(Job, UnderASupervisorThereIsOneModelAndItsStepNeverGoesBack) {
  for (uint64_t seed = 1; seed <= 40 && !HasFailure(); ++seed) {
    SCOPED_TRACE(absl::StrCat("seed ", seed));
    Supervised(seed).RunToEnd();
  }
}

}  // namespace weightmesh::sim::job_test
