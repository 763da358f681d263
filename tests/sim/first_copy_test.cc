// Tests in the simulator how the replicas that start a run (its *founders*) copy one founder's
// initial weights. All must end with the same weights, also if founders die or data is damaged.
//
// The founder whose weights are chosen is the *winner*. Here that is the living trainer with the
// lowest index. The others *pull* the weights in slices (*segments*), and pass them on to each
// other. The simulator runs the daemons' real decision logic on one thread, in virtual time.
#include <gtest/gtest.h>

#include "tests/sim/linked_mesh.h"

namespace weightmesh::sim {
namespace {

// A model of 10 MB takes 8 s over a link of 10 Mbit/s, so a fault after 4 s hits the middle of the
// copy. Each trainer begins with random weights, which its steps do not change.
SimOptions CopyOptions(uint32_t replicas) {
  SimOptions options = OptionsOf({.replicas = replicas, .model_bytes = 10e6, .mbit = 10});
  options.copies_first = true;
  return options;
}

// Expects that all trainers that live come to train, with the initial weights of `winner`.
void ExpectWeightsOf(Simulator* sim, uint32_t winner, absl::Duration limit) {
  ASSERT_TRUE(
      RunUntilAll(sim, limit, [](const SimTrainer& one) { return Trains(one) || one.IsDone(); }));
  for (uint32_t k = 0; k < sim->trainers(); ++k) {
    EXPECT_NE(sim->trainer(k).state(), TrainerState::kRefused);
    if (sim->trainer(k).IsDone()) continue;
    EXPECT_EQ(sim->trainer(k).weights(), sim->trainer(winner).initial_weights()) << k;
  }
  EXPECT_EQ(sim->Audit(), "");
}

TEST(FirstCopyTest, TakesAboutOneTransferHoweverManyFoundersThereAre) {
  for (uint32_t replicas : {1, 2, 3, 4, 9}) {
    SCOPED_TRACE(replicas);
    Simulator sim(CopyOptions(replicas));
    sim.StartAll();
    ExpectWeightsOf(&sim, 0, absl::Seconds(1.5 + 1.5 * 8));
  }
}

TEST(FirstCopyTest, OnlyFoundersWithOtherWeightsPull) {
  for (uint32_t equal : {2, 4, 5}) {
    SimOptions options = CopyOptions(5);
    // The first `equal` trainers begin with the same weights. The long step keeps the bytes of the
    // first gossip round out of the count.
    options.equal_trainers = equal;
    options.step = absl::Seconds(1);
    Simulator sim(options);
    sim.StartAll();
    ExpectWeightsOf(&sim, 0, absl::Seconds(14));
    EXPECT_EQ(sim.network().bytes_sent(), options.segment_bytes * options.segments * (5 - equal));
  }
}

TEST(FirstCopyTest, ReplicasOfOneDaemonCopyToo) {
  SimOptions options = CopyOptions(1);
  options.replicas_per_node = 3;
  Simulator sim(options);
  sim.StartAll();
  ExpectWeightsOf(&sim, 0, absl::Milliseconds(100));
}

TEST(FirstCopyTest, SurvivesTheDeathOfAnyFounder) {
  for (uint32_t victim = 0; victim < 4; ++victim) {
    for (bool whole_machine : {false, true}) {
      SCOPED_TRACE(absl::StrCat(victim, " ", whole_machine));
      Simulator sim(CopyOptions(4));
      sim.StartAll();
      sim.RunFor(absl::Seconds(4));
      whole_machine ? sim.node(victim).Kill() : sim.trainer(victim).Kill();
      ExpectWeightsOf(&sim, victim == 0 ? 1 : 0, absl::Seconds(25));
    }
  }
}

TEST(FirstCopyTest, DamagedAndLostSegmentsArePulledAgain) {
  for (uint64_t seed = 1; seed <= 10; ++seed) {
    SimOptions options = CopyOptions(4);
    options.seed = seed;
    options.faults.corrupt.rate = options.faults.tear.rate = options.faults.fail.rate = 0.03;
    // One transfer also stalls halfway.
    options.faults.stop.nth = 10 * seed;
    Simulator sim(options);
    sim.StartAll();
    ExpectWeightsOf(&sim, 0, absl::Minutes(3));
    EXPECT_GT(sim.data().injected().damaged, 0U);
  }
}

TEST(FirstCopyTest, TheSmallerPartOfAPartedMeshJoinsLater) {
  for (uint32_t alone : {0, 2}) {
    Simulator sim(CopyOptions(3));
    sim.StartAll();
    sim.RunFor(absl::Seconds(4));
    sim.Part([alone](uint32_t a, uint32_t b) { return (a == alone) != (b == alone); });
    sim.RunFor(absl::Minutes(1));
    EXPECT_TRUE(Trains(sim.trainer(1)));
    EXPECT_FALSE(Trains(sim.trainer(alone)));
    sim.Part(nullptr);
    ExpectWeightsOf(&sim, alone == 0 ? 1 : 0, absl::Minutes(2));
  }
}

TEST(FirstCopyTest, AStoppedFounderDoesNotHoldTheOthersForEver) {
  Simulator sim(CopyOptions(3));
  sim.StartAll();
  sim.RunFor(absl::Seconds(4));
  sim.trainer(2).Stop();
  EXPECT_TRUE(RunUntilAll(&sim, absl::Minutes(1), Trains, 2));
  sim.trainer(2).Resume();
  ExpectWeightsOf(&sim, 0, absl::Minutes(2));
}

TEST(FirstCopyAfterPartition, AWinnerThatWasLongCutOffTakesTheWeightsOfTheOthers) {
  // The daemons find each other through node 0, the winner's, or through node 1 (k / 30). The
  // partition has one of 30 lengths between 60 and 72 s (k % 30).
  for (int k = 0; k < 60; ++k) {
    Simulator sim(CopyOptions(3));
    for (uint32_t node = 0; node < 3; ++node) sim.node(node).SetSeeds({World::AddressOf(k / 30)});
    sim.StartAll();
    sim.RunFor(absl::Seconds(4));
    sim.Part([](uint32_t a, uint32_t b) { return (a == 0) != (b == 0); });
    sim.RunFor(absl::Seconds(60 + (1 + k % 30) * 0.37));
    sim.Part(nullptr);
    ASSERT_TRUE(RunUntilAll(&sim, absl::Minutes(2), Trains)) << k;
    EXPECT_EQ(sim.trainer(0).weights(), sim.trainer(1).weights()) << k;
  }
}

}  // namespace
}  // namespace weightmesh::sim
