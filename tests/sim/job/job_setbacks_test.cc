// Tests jobs of `weightmesh run` in the simulator when an operator stops them, or one machine's
// script fails. A stop must reach every machine, and one machine's mistake must not end the others.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. Each
// SimLaunch imitates one launcher, and its Line describes the command and the script. Machine 0 is
// the *first* machine, which opens the job. In a Line, `replicas` is how many the run needs to
// start, `model` is a checkpoint, and `before` is the script's time to load. A *steerable* script
// obeys an operator's requests.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/sim/world/launched_machines.h"

namespace weightmesh::sim::job_setbacks_test {

using End = SimLaunch::End;
using ::testing::HasSubstr;

constexpr absl::Duration kSecond = absl::Seconds(1);

// Sends an operator's stop to the launch's daemon. The call waits up to 10 s for the saves.
void Stop(SimLaunch& launch, const std::string& run_id = "") {
  launch.node().Post(absl::ZeroDuration(),
                     SteerRequested{1, {SteerAction::kStop, run_id, 10 * kSecond}});
}

bool AwaitEnd(LaunchedMachines* machines, const std::vector<SimLaunch*>& all) {
  return machines->Run(30 * kSecond,
                       [&all] { return std::ranges::all_of(all, &SimLaunch::is_gone); });
}

// Starts `count` machines, and waits until they train together.
std::vector<SimLaunch*> Train(LaunchedMachines* machines, uint32_t count, Line line) {
  std::vector<SimLaunch*> all;
  line.is_steerable = true;
  for (; line.machine < count; ++line.machine) all.push_back(&machines->Start(line));
  // Mix runs until all count each other as replicas, and each has averaged with a peer.
  EXPECT_TRUE(machines->Mix(all, 15 * kSecond));
  machines->Run(kSecond);
  return all;
}

// The stop is tried at each moment from the late machine's start until after its join.
TEST(JobSetbacks, AStopReachesAMachineThatLoadsOrJoinsAndTheSameLinesResume) {
  for (int tenths = 0; tenths < 40; ++tenths) {
    SCOPED_TRACE(absl::StrCat(tenths, " tenths"));
    LaunchedMachines machines(tenths + 1);
    std::vector<SimLaunch*> all = Train(&machines, 2, {.replicas = 2});
    all.push_back(&machines.Start({.machine = 2,
                                   .replicas = 2,
                                   .model = {.step = 3, .origin = 1, .training = 3},
                                   .before = 2 * kSecond,
                                   .is_steerable = true}));
    machines.Run(tenths * kSecond / 10);
    Stop(*all[1]);
    ASSERT_TRUE(AwaitEnd(&machines, all));
    for (const SimLaunch* launch : all) EXPECT_EQ(launch->end(), End::kStopped);
    const StepModel saved = all[0]->trainer()->model();
    if (all[2]->has_trained()) {
      EXPECT_LE(all[2]->trainer()->model().step, saved.step + 3);
    }
    for (const SimLaunch* again : Train(&machines, 3, {.replicas = 2, .model = saved})) {
      EXPECT_GT(again->trainer()->model().step, saved.step);
    }
  }
}

TEST(JobSetbacks, ATrainerThatRestartsAtAStopTrainsNoMore) {
  for (const uint32_t restarting : {0U, 1U}) {
    LaunchedMachines machines(/*seed=*/1);
    const std::vector<SimLaunch*> all = Train(&machines, 2, {});
    // The new trainer would load for an hour, so the stop finds it outside the run.
    all[restarting]->RestartTrainer({.step = 3, .origin = 1, .training = 3}, absl::Hours(1));
    machines.Run(3 * kSecond);
    Stop(*all[restarting]);
    ASSERT_TRUE(AwaitEnd(&machines, all));
    for (const SimLaunch* launch : all) EXPECT_EQ(launch->end(), End::kStopped);
  }
}

// The saves for the stop fail with `disk_error`, so the trainers go on.
TEST(JobSetbacks, AJobWhoseStopHasFailedTakesNewMachinesAndFinishes) {
  LaunchedMachines machines(/*seed=*/1);
  const Line line = {.steps = 200, .disk_error = "the disk is full"};
  std::vector<SimLaunch*> all = Train(&machines, 2, line);
  Stop(*all[0]);
  machines.Run(3 * kSecond);
  all.push_back(&machines.Start({.machine = 2, .steps = 200, .is_steerable = true}));
  ASSERT_TRUE(machines.Mix(all, 10 * kSecond));
  ASSERT_TRUE(AwaitEnd(&machines, all));
  for (const SimLaunch* launch : all) {
    EXPECT_EQ(launch->end(), End::kFinished);
    EXPECT_FALSE(launch->node().job().is_stopped);
  }
}

TEST(JobSetbacks, TheOthersWaitForAMachineThatFailsBeforeTheStart) {
  for (uint32_t failing = 0; failing < 3; ++failing) {
    SCOPED_TRACE(absl::StrCat("machine ", failing));
    LaunchedMachines machines(failing + 1);
    std::vector<SimLaunch*> all;
    all.reserve(3);
    for (uint32_t k = 0; k < 3; ++k) {
      all.push_back(&machines.Start(
          {.machine = k, .replicas = 3, .before = 2 * kSecond, .fails = k == failing}));
    }
    machines.Run(absl::Minutes(2));
    for (const SimLaunch* launch : all) {
      ASSERT_EQ(launch->end(), launch == all[failing] ? End::kFailed : End::kNone);
      EXPECT_THAT(launch->node().job().record.failure,
                  HasSubstr(absl::StrCat("machine ", failing)));
    }
    all[failing] = &machines.Start({.machine = failing, .replicas = 3});
    EXPECT_TRUE(machines.Mix(all, 15 * kSecond));
  }
}

// `schema` stands for the hash of a model's shapes, and machine 1 has the wrong one. The three
// base-3 digits of `order` let each trainer arrive after 0, 4 or 8 s. Each of the two models gets
// the lower hash once, so that neither order nor hash can decide.
TEST(JobSetbacks, OnlyTheMachineWhoseModelDiffersFromTheFirstOnesEnds) {
  for (uint32_t order = 0; order < 27; ++order) {
    for (const auto& [right, wrong] : {std::pair<uint64_t, uint64_t>{2, 3}, {3, 2}}) {
      SCOPED_TRACE(absl::StrCat("order ", order, ", schema ", right));
      LaunchedMachines machines(order + 1);
      std::vector<SimLaunch*> all;
      for (uint32_t k = 0, rest = order; k < 3; ++k, rest /= 3) {
        all.push_back(&machines.Start({.machine = k,
                                       .replicas = 3,
                                       .before = rest % 3 * 4 * kSecond,
                                       .schema = k == 1 ? wrong : right}));
      }
      machines.Run(15 * kSecond);
      for (const SimLaunch* launch : all) {
        ASSERT_EQ(launch->end(), launch == all[1] ? End::kFailed : End::kNone);
      }
      all[1] = &machines.Start({.machine = 1, .replicas = 3, .schema = right});
      ASSERT_TRUE(machines.Mix(all, 15 * kSecond));
    }
  }
}

}  // namespace weightmesh::sim::job_setbacks_test
