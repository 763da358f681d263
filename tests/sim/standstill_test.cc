// Machines that stand still while the others train on, in virtual time. They take the weights of
// the others before they continue. Slow replicas, and the halves of a split mesh, keep their own.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>

#include "tests/sim/world/simulator.h"

namespace weightmesh::sim::standstill_test {
namespace {

constexpr uint32_t kNodes = 8;
constexpr uint32_t kStill = 3;

SimOptions Mesh(Mode mode, uint64_t seed) {
  SimOptions options;
  options.seed = seed;
  options.nodes = kNodes;
  options.segments = 6;
  options.run.seed = 11;
  options.run.mode = mode;
  options.run.staleness_rounds_max = mode == Mode::kAsync ? 8 : 0;
  options.run.replicas_min = 0;
  options.run.round_deadline = absl::Seconds(1);
  options.rounds = 900;
  options.step_jitter = 0.1;
  return options;
}

uint64_t Rejoins(Simulator& simulator) {
  uint64_t rejoins = 0;
  for (uint32_t k = 0; k < simulator.trainers(); ++k) rejoins += simulator.trainer(k).rejoins();
  return rejoins;
}

// The largest difference between weights of two trainers.
double Distance(const std::vector<double>& a, const std::vector<double>& b) {
  double most = 0;
  for (size_t k = 0; k < a.size(); ++k) most = std::max(most, std::abs(a[k] - b[k]));
  return most;
}

enum class What { kMachine, kSuspendedMachine, kTrainer };

class Standstill : public testing::TestWithParam<std::tuple<Mode, What>> {
 protected:
  static void Stop(Simulator* simulator) {
    const What what = std::get<1>(GetParam());
    simulator->trainer(kStill).Stop();
    if (what == What::kMachine) simulator->node(kStill).Stop();
    if (what == What::kSuspendedMachine) simulator->node(kStill).Suspend();
  }
  static void Resume(Simulator* simulator) {
    simulator->node(kStill).Resume();
    simulator->trainer(kStill).Resume();
  }
};
INSTANTIATE_TEST_SUITE_P(
    All, Standstill,
    testing::Combine(testing::Values(Mode::kLockstep, Mode::kOverlap, Mode::kAsync),
                     testing::Values(What::kMachine, What::kSuspendedMachine, What::kTrainer)),
    [](const auto& info) {
      const What what = std::get<1>(info.param);
      return std::string(ModeName(std::get<0>(info.param))) + (what == What::kMachine ? "_machine"
                                                               : what == What::kSuspendedMachine
                                                                   ? "_suspended_machine"
                                                                   : "_trainer");
    });

// The replica stops after few rounds, so its weights are far from those on which the others agree
// without it. If one of them read a single segment of it, their weights would change.
TEST_P(Standstill, AReplicaThatStoodStillTakesTheWeightsOfTheOthers) {
  for (uint64_t seed = 1; seed <= 3; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    Simulator simulator(Mesh(std::get<0>(GetParam()), seed));
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunUntil([&] { return simulator.trainer(kStill).steps() >= 4; },
                                   absl::Seconds(10)));
    Stop(&simulator);
    simulator.RunFor(absl::Seconds(6));
    const std::vector<double> others = simulator.trainer(0).weights();
    EXPECT_GT(Distance(others, simulator.trainer(kStill).weights()), 1e-3);
    Resume(&simulator);
    ASSERT_TRUE(simulator.RunUntil(
        [&] {
          const SimTrainer& trainer = simulator.trainer(kStill);
          return trainer.rejoins() > 0 && trainer.state() == TrainerState::kTraining;
        },
        absl::Seconds(5)));
    simulator.RunFor(absl::Seconds(2));
    for (uint32_t k = 0; k < kNodes; ++k) {
      EXPECT_LT(Distance(others, simulator.trainer(k).weights()), 1e-9) << "trainer " << k;
    }
    EXPECT_EQ(Rejoins(simulator), 1u);
    ASSERT_TRUE(simulator.RunToEnd());
    EXPECT_EQ(simulator.Audit(), "");
  }
}

class Publishing : public testing::TestWithParam<Mode> {};
INSTANTIATE_TEST_SUITE_P(Modes, Publishing,
                         testing::Values(Mode::kLockstep, Mode::kOverlap, Mode::kAsync),
                         [](const auto& info) { return std::string(ModeName(info.param)); });

TEST_P(Publishing, ASlowReplicaGoesOnWithItsOwnWeights) {
  for (const double slowness : {3, 20, 60}) {
    SimOptions options = Mesh(GetParam(), 1);
    options.slowness = {slowness};
    options.step_jitter = 0.5;
    options.stall_chance = 0.01;
    options.stall_max = absl::Milliseconds(100);
    Simulator simulator(options);
    simulator.StartAll();
    simulator.RunFor(absl::Seconds(20));
    EXPECT_GE(simulator.trainer(0).steps(), 20u);
    EXPECT_EQ(Rejoins(simulator), 0u) << slowness << " times slower";
    EXPECT_EQ(simulator.Audit(), "");
  }
}

// The mesh splits into halves, and into one replica and all others.
TEST_P(Publishing, TheHalvesOfASplitMeshKeepTheirWeights) {
  for (const uint32_t first : {4u, 1u}) {
    SimOptions options = Mesh(GetParam(), 1);
    options.slowness = {1, 1, 1, 1, 1, 1, 1, 2};  // one half trains fewer rounds
    options.rounds = 5000;
    options.sync_interval = absl::Milliseconds(500);  // shorter than the timeout of a call
    Simulator simulator(options);
    simulator.StartAll();
    simulator.RunFor(absl::Seconds(2));
    simulator.Part([first](uint32_t a, uint32_t b) { return (a < first) != (b < first); });
    simulator.RunFor(absl::Seconds(10));
    simulator.Part(nullptr);
    simulator.RunFor(absl::Seconds(5));
    uint64_t least = UINT64_MAX;
    uint64_t most = 0;
    for (uint32_t k = 0; k < kNodes; ++k) {
      least = std::min(least, Value(simulator.trainer(k).newest_round()));
      most = std::max(most, Value(simulator.trainer(k).newest_round()));
    }
    EXPECT_LE(most, least + 5) << "they have met again";
    EXPECT_EQ(Rejoins(simulator), 0u) << first << " apart from the others";
    EXPECT_EQ(simulator.Audit(), "");
  }
}

}  // namespace
}  // namespace weightmesh::sim::standstill_test
