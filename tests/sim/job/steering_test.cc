// Tests operators' commands in the simulator: checkpoint, stop, evict and undrain. Each must take
// effect exactly once on every trainer, although calls between daemons are lost and repeated.
//
// A command becomes an *order* that the daemons pass on to each other. mesh.Ask(node, action, name)
// gives a command to that node's daemon, and returns the answer, which takes at most 10 s. Call and
// Await are its two halves. `name` is that of a run, or that of a machine's replica or address. The
// trainer on node k is named "replica k", and mesh.trainers() keeps those that have ended.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "tests/sim/world/steered_mesh.h"

namespace weightmesh::sim::steering_test {
namespace {

using ::testing::AllOf;
using ::testing::Each;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::SizeIs;
using enum SaveState;

constexpr absl::Duration kActionTime = absl::Seconds(10);

// Starts a trainer on each of the first `count` nodes, and lets them train for a while.
void Train(SteeredMesh* mesh, uint32_t count, uint64_t step = 0) {
  std::vector<const SteeredTrainer*> started;
  started.reserve(count);
  for (uint32_t k = 0; k < count; ++k) started.push_back(&mesh->Start(k, count, step));
  ASSERT_TRUE(mesh->Run(absl::Minutes(1), [&] {
    return std::ranges::all_of(started, [step](const SteeredTrainer* trainer) {
      return trainer->shared_step() >= step + 30;
    });
  }));
}

// The outcome of a checkpoint or a stop for each replica.
std::vector<SaveState> States(const absl::StatusOr<SteerResult>& result) {
  EXPECT_TRUE(result.ok()) << result.status();
  std::vector<SaveState> states;
  if (!result.ok()) return states;
  for (const ReplicaSave& save : result->replicas) states.push_back(save.state);
  return states;
}

// Why a command was refused or is incomplete on its machine. Empty if it has succeeded.
std::string Problem(const absl::StatusOr<SteerResult>& result) {
  return result.ok() ? result->nodes.at(0).problem : result.status().ToString();
}

size_t Alive(const SteeredMesh& mesh) {
  return std::ranges::count_if(mesh.trainers(), [](const auto& each) { return each->is_alive(); });
}

TEST(Steering, EachCheckpointIsWrittenOnceThoughCallsAreLostAndRepeated) {
  for (uint64_t seed = 1; seed <= 6; ++seed) {
    SteeredMesh mesh(seed, /*nodes=*/6);
    Train(&mesh, 5);
    // 5 % of the daemons' calls and answers are lost. They are delayed by up to 50 ms, and a fifth
    // of the calls arrive twice.
    mesh.sim().Lose(0, 0.05);
    mesh.sim().Disorder(absl::Milliseconds(50), 0.2);
    for (const uint32_t node : {5, 2}) {  // node 5 has no trainer
      const uint64_t before = mesh.trainers()[0]->model().step;
      const absl::StatusOr<SteerResult> result = mesh.Ask(node, SteerAction::kCheckpoint);
      ASSERT_THAT(States(result), AllOf(SizeIs(5), Each(kSaved))) << "seed " << seed;
      EXPECT_EQ(result->replicas[0].path, "replica 0.pt");
      EXPECT_GE(result->replicas[0].step, before);
      mesh.Run(kActionTime);
    }
    for (const auto& trainer : mesh.trainers()) EXPECT_EQ(trainer->saves, 2U) << "seed " << seed;
    for (uint32_t k = 0; k < 6; ++k) EXPECT_EQ(mesh.CountInLog(k, "run for a checkpoint"), 2U);
  }
}

TEST(Steering, AStopReachesALargeMeshInTime) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/48);
  Train(&mesh, 47);
  mesh.Run(kActionTime);
  EXPECT_THAT(States(mesh.Ask(47, SteerAction::kStop)), AllOf(SizeIs(47), Each(kSaved)));
}

TEST(Steering, AStopCanBeRepeatedAndSparesTheRunThatResumes) {
  for (uint64_t seed = 1; seed <= 6; ++seed) {
    SteeredMesh mesh(seed, /*nodes=*/4);
    Train(&mesh, 4);
    const uint64_t other = mesh.Call(3, SteerAction::kStop);
    EXPECT_THAT(States(mesh.Ask(0, SteerAction::kStop)), AllOf(SizeIs(4), Each(kSaved)));
    EXPECT_THAT(States(mesh.Await(other)), AllOf(SizeIs(4), Each(kSaved)));
    mesh.Run(absl::Milliseconds(300 * seed));
    EXPECT_THAT(States(mesh.Ask(1, SteerAction::kStop, "run")), AllOf(SizeIs(4), Each(kSaved)));
    EXPECT_EQ(Alive(mesh), 0U);
    Train(&mesh, 4, /*step=*/100);
    mesh.Run(kActionTime);
    EXPECT_EQ(Alive(mesh), 4U) << "seed " << seed;
    EXPECT_THAT(States(mesh.Ask(2, SteerAction::kStop)), AllOf(SizeIs(4), Each(kSaved)));
  }
}

// A stop `at_next_save` waits for the script's own next checkpoint, which here never comes. The
// plain stop of the first run must not end that wait, but a new one must. `resume_step` is the step
// of the script's last own checkpoint, if the trainer's saves hold only weights.
TEST(Steering, OnlyALaterPlainStopOverridesOneAtTheNextSave) {
  for (uint64_t seed = 1; seed <= 4; ++seed) {
    SCOPED_TRACE(seed);
    SteeredMesh mesh(seed, /*nodes=*/3);
    Train(&mesh, 3);
    EXPECT_EQ(mesh.Ask(0, SteerAction::kStop)->replicas.at(1).resume_step, std::nullopt);
    mesh.Run(kActionTime);
    Train(&mesh, 3, /*step=*/100);
    for (const auto& trainer : mesh.trainers()) {
      trainer->next_save_at = absl::InfiniteDuration();
      trainer->resume_step = 50;
    }
    const uint64_t call =
        mesh.Call(0, SteerAction::kStop, "", absl::Hours(1), /*at_next_save=*/true);
    mesh.Run(kActionTime);
    EXPECT_EQ(Alive(mesh), 3U);
    EXPECT_THAT(States(mesh.Ask(1, SteerAction::kStop)), AllOf(SizeIs(3), Each(kSaved)));
    EXPECT_EQ(mesh.Await(call)->replicas.at(1).resume_step, 50U);
  }
}

// An ordinary order is passed on for 10 minutes, and kept for an hour. The script saves only after
// 63 minutes. The third machine starts after 61, has no trainer, and must still learn of the stop.
// SetLaunch makes a daemon act as one that `weightmesh run` has started.
TEST(Steering, AStopAtTheNextSaveHoldsUntilThatSave) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/0, /*spare=*/3);
  const auto launch = [&mesh](uint32_t node) {
    mesh.sim().node(node).SetSeeds({World::AddressOf(0)});
    mesh.sim().node(node).SetLaunch(
        {.machine = node + 1, .opens = node == 0, .replicas = 2, .trainers = 1});
    mesh.sim().node(node).Start();
  };
  launch(0);
  launch(1);
  Train(&mesh, 2);
  for (const auto& trainer : mesh.trainers()) trainer->next_save_at = absl::Minutes(63);
  const absl::StatusOr<SteerResult> result =
      mesh.Await(mesh.Call(0, SteerAction::kStop, "", kActionTime, /*at_next_save=*/true));
  ASSERT_THAT(States(result), ElementsAre(kPending, kPending));
  EXPECT_THAT(result->replicas[1].problem, HasSubstr("script's next checkpoint"));
  mesh.Run(absl::Minutes(61));
  EXPECT_EQ(Alive(mesh), 2U);
  launch(2);
  mesh.Run(absl::Minutes(3));
  EXPECT_EQ(Alive(mesh), 0U);
  for (uint32_t k = 0; k < 3; ++k) EXPECT_TRUE(mesh.sim().node(k).job().is_stopped) << k;
  mesh.Run(absl::Minutes(10));
  EXPECT_TRUE(mesh.sim().node(0).core().MakeSync().steering.orders.empty());
}

TEST(Steering, AStopAlsoEndsATrainerThatJoinsMeanwhile) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/4);
  Train(&mesh, 3);
  mesh.trainers()[2]->PauseUntil(mesh.sim().elapsed() + absl::Seconds(8));
  mesh.Call(0, SteerAction::kStop);
  mesh.Run(absl::Seconds(1));
  mesh.Start(/*node=*/3, /*founders=*/3);
  EXPECT_TRUE(mesh.Run(absl::Minutes(1), [&] { return Alive(mesh) == 0; }));
}

TEST(Steering, AStopReachesAMachineThatWasCutOff) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/4);
  Train(&mesh, 4);
  mesh.sim().Part([](uint32_t a, uint32_t b) { return (a == 3) != (b == 3); });
  EXPECT_THAT(States(mesh.Ask(0, SteerAction::kStop)), ElementsAre(kSaved, kSaved, kSaved, kLost));
  mesh.Run(absl::Minutes(1));
  EXPECT_EQ(Alive(mesh), 1U);
  mesh.sim().Part(nullptr);
  EXPECT_TRUE(mesh.Run(absl::Minutes(1), [&] { return Alive(mesh) == 0; }));
}

TEST(Steering, ATrainerThatCannotSaveTrainsOnUntilTheNextStop) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/2);
  Train(&mesh, 2);
  mesh.trainers()[1]->disk_error = "no space";
  const absl::StatusOr<SteerResult> result = mesh.Ask(0, SteerAction::kStop);
  ASSERT_THAT(States(result), ElementsAre(kSaved, kFailed));
  EXPECT_EQ(result->replicas[1].problem, "no space");
  mesh.trainers()[1]->disk_error = "";
  mesh.Run(kActionTime);
  EXPECT_EQ(Alive(mesh), 1U);
  EXPECT_THAT(States(mesh.Ask(0, SteerAction::kStop)), ElementsAre(kSaved, kSaved));
}

TEST(Steering, ATrainerThatTakesNoRequestsIsNamedAndPreventsAStop) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/2);
  mesh.Start(/*node=*/0, /*founders=*/2);
  mesh.Start(/*node=*/1, /*founders=*/2).is_steerable = false;
  mesh.Start(/*node=*/1, /*founders=*/1, /*step=*/0, "plain").is_steerable = false;
  mesh.Run(kActionTime);
  EXPECT_THAT(States(mesh.Ask(0, SteerAction::kCheckpoint, "run")), ElementsAre(kSaved, kUnable));
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kStop, "run")),
              AllOf(HasSubstr("trains on"), HasSubstr("checkpoint="), HasSubstr("(replica 1)")));
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kCheckpoint, "plain")), HasSubstr("no trainer of"));
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kStop)), HasSubstr("one of the runs: plain, run"));
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kStop, "rum")), HasSubstr("there are plain, run"));
  mesh.Run(kActionTime);
  EXPECT_EQ(Alive(mesh), 3U);
}

// The shards of the run "gpt" are runs with the names "gpt#0" and "gpt#1".
TEST(Steering, TheShardsOfARunAreSteeredTogetherAndOtherRunsAreNot) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/2);
  for (const char* run_id : {"gpt#0", "gpt#1", "gpt2"})
    mesh.Start(/*node=*/1, /*founders=*/1, /*step=*/0, run_id);
  mesh.Run(kActionTime);
  EXPECT_THAT(States(mesh.Ask(0, SteerAction::kStop, "gpt")), ElementsAre(kSaved, kSaved));
  mesh.Run(kActionTime);
  EXPECT_TRUE(mesh.trainers()[2]->is_alive());
}

TEST(Steering, CallsWaitForALimitedTimeAndAreLimitedInNumber) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/2);
  Train(&mesh, 2);
  mesh.trainers()[1]->PauseUntil(mesh.sim().elapsed() + absl::Seconds(30));
  uint64_t last = 0;
  for (size_t k = 0; k < kSteerCallsMax; ++k) last = mesh.Call(0, SteerAction::kCheckpoint);
  EXPECT_TRUE(absl::IsResourceExhausted(mesh.Ask(0, SteerAction::kCheckpoint).status()));
  EXPECT_THAT(States(mesh.Await(last)), ElementsAre(kSaved, kPending));
  EXPECT_TRUE(mesh.Run(absl::Minutes(1), [&] { return mesh.trainers()[1]->saves == 1; }));
}

// Drain with `ends` is what SIGTERM does. Node 0 gets it while its stop still waits for trainer 1.
TEST(Steering, ADaemonThatEndsAnswersItsStopFirst) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/2);
  Train(&mesh, 2);
  mesh.trainers()[1]->PauseUntil(mesh.sim().elapsed() + absl::Seconds(5));
  const uint64_t call = mesh.Call(0, SteerAction::kStop);
  ASSERT_TRUE(mesh.Run(kActionTime, [&] { return Alive(mesh) == 1; }));
  mesh.sim().node(0).Drain(absl::Seconds(1), /*ends=*/true);
  EXPECT_THAT(States(mesh.Await(call)), ElementsAre(kSaved, kSaved));
  EXPECT_TRUE(mesh.Run(kActionTime, [&] { return !mesh.sim().node(0).process().is_up(); }));
}

// To *evict* a machine makes its trainers leave, and bars it until it is *admitted* again.
TEST(Steering, AnEvictedDaemonStaysOutAlsoAfterARestartUntilItIsAdmitted) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/4);
  Train(&mesh, 4);
  const SteeredTrainer& first = *mesh.trainers()[0];
  for (const uint32_t node : {0, 1}) {
    EXPECT_EQ(Problem(mesh.Ask(node, SteerAction::kEvict, "replica 3")), "");
  }
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kUndrain, "replica 3")), HasSubstr("admit it"));
  mesh.sim().node(3).Kill();
  mesh.sim().node(3).Start();
  mesh.Run(absl::Minutes(1));
  EXPECT_EQ(first.replicas(), 3U);
  EXPECT_TRUE(mesh.Shown(2, 3).is_evicted);
  EXPECT_EQ(mesh.Shown(2, 3).readiness, Readiness::kDrained);
  for (const uint32_t node : {2, 0}) {
    EXPECT_EQ(Problem(mesh.Ask(node, SteerAction::kAdmit, World::AddressOf(3))), "");
  }
  EXPECT_TRUE(mesh.Run(kActionTime, [&] { return first.replicas() == 4; }));
  EXPECT_FALSE(mesh.Shown(1, 3).is_evicted);
}

// A *launch* is one start of `weightmesh run`. Node 2 is a new daemon on the evicted machine 7.
TEST(Steering, AnEvictedMachineIsKnownByItsLaunchAndDoesNotFinishTheJob) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/0, /*spare=*/3);
  const auto launch = [&mesh](uint32_t node, const Launch& given) {
    mesh.sim().node(node).SetSeeds({World::AddressOf(1)});
    mesh.sim().node(node).SetLaunch(given);
    mesh.sim().node(node).Start();
  };
  Launch first{.machine = 7, .opens = true, .replicas = 2, .trainers = 1};
  launch(0, first);
  launch(1, {.machine = 8, .trainers = 1});
  Train(&mesh, 2);
  EXPECT_EQ(Problem(mesh.Ask(1, SteerAction::kEvict, "replica 0")), "");
  EXPECT_TRUE(mesh.Run(kActionTime, [&] { return mesh.sim().node(0).job().is_evicted; }));
  first.has_finished = true;
  mesh.sim().node(0).SetLaunch(first);
  mesh.sim().node(0).Drain(absl::Seconds(1), /*ends=*/true);
  mesh.Run(absl::Minutes(15));
  EXPECT_FALSE(mesh.sim().node(1).job().record.first_node_has_finished);
  EXPECT_FALSE(mesh.sim().node(1).job().is_evicted);
  EXPECT_EQ(Problem(mesh.Ask(1, SteerAction::kEvict, World::AddressOf(0))), "") << "once more";
  launch(2, {.machine = 7, .trainers = 1});
  EXPECT_TRUE(mesh.Run(kActionTime, [&] { return mesh.sim().node(2).job().is_evicted; }));
}

TEST(Steering, AMachineThatIsCutOffIsEvictedWhenItComesBack) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/3);
  Train(&mesh, 3);
  mesh.sim().Part([](uint32_t a, uint32_t b) { return (a == 2) != (b == 2); });
  EXPECT_THAT(Problem(mesh.Ask(0, SteerAction::kEvict, "replica 2")), HasSubstr("does not answer"));
  mesh.Run(absl::Seconds(30));
  EXPECT_EQ(Problem(mesh.Ask(1, SteerAction::kEvict, "replica 2")), "") << "it counts as lost";
  mesh.sim().Part(nullptr);
  mesh.Run(absl::Minutes(1));
  EXPECT_TRUE(mesh.sim().node(2).core().is_evicted());
  EXPECT_EQ(mesh.trainers()[0]->replicas(), 2U);
}

// A *drain* makes a daemon's trainers leave their runs, and an *undrain* lets them return.
TEST(Steering, AnUndrainReachesItsDaemonAndSparesALaterDrain) {
  SteeredMesh mesh(/*seed=*/1, /*nodes=*/3);
  Train(&mesh, 3);
  const SteeredTrainer& first = *mesh.trainers()[0];
  for (int turn = 0; turn < 2; ++turn) {
    mesh.sim().node(2).Drain(absl::Seconds(1), /*ends=*/false);
    mesh.Run(kActionTime);
    EXPECT_EQ(first.replicas(), 2U);
    EXPECT_EQ(mesh.Shown(0, 2).readiness, Readiness::kDrained);
    EXPECT_EQ(Problem(mesh.Ask(0, SteerAction::kUndrain, World::AddressOf(2))), "");
    EXPECT_TRUE(mesh.Run(kActionTime, [&] { return first.replicas() == 3; }));
    EXPECT_EQ(Problem(mesh.Ask(2, SteerAction::kUndrain)), "");
  }
}

}  // namespace
}  // namespace weightmesh::sim::steering_test
