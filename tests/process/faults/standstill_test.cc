// A machine or a trainer stands still while the others train on. When it is back, it first takes
// the weights of the others and learns that it has. It does not change the weights of the others.
#include <gtest/gtest.h>
#include <signal.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <vector>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::standstill_test {
namespace {

constexpr int kReplicas = 3;
constexpr int kStill = 1;

enum class What { kMachine, kTrainer };

class Standstill : public ::testing::TestWithParam<std::tuple<attach::Mode, What>> {
 protected:
  static uint64_t Rejoins(const GossipRun& run, int k) {
    const std::vector<RoundDelay> rounds = run.Delays(k);
    return std::count_if(rounds.begin(), rounds.end(),
                         [](const RoundDelay& round) { return round.rejoined != 0; });
  }
  static double Distance(const std::vector<float>& a, const std::vector<float>& b) {
    double most = 0;
    for (size_t k = 0; k < a.size(); ++k) most = std::max<double>(most, std::fabs(a[k] - b[k]));
    return most;
  }
};
INSTANTIATE_TEST_SUITE_P(All, Standstill,
                         ::testing::Combine(::testing::Values(attach::Mode::kLockstep,
                                                              attach::Mode::kOverlap),
                                            ::testing::Values(What::kMachine, What::kTrainer)),
                         [](const auto& info) {
                           const bool lockstep = std::get<0>(info.param) == attach::Mode::kLockstep;
                           const bool machine = std::get<1>(info.param) == What::kMachine;
                           return std::string(lockstep ? "lockstep" : "overlap") +
                                  (machine ? "_machine" : "_trainer");
                         });

// All replicas begin with different weights and do not learn. The replica stops after few rounds,
// so that its weights are far from those on which the others agree without it.
TEST_P(Standstill, AReplicaThatStoodStillTakesTheWeightsOfTheOthers) {
  DaemonMesh mesh(kReplicas);
  GossipOptions options;
  options.run_id = "standstill";
  options.replicas = kReplicas;
  options.steps = 0;
  options.parameters = 1000;
  options.mode = std::get<0>(GetParam());
  options.learning = 0;
  options.own_start = true;
  options.step_ms = {20};
  options.stopped = kStill;
  options.stop_step = 5;
  options.deadline_ms = 1000;
  options.trace = true;
  options.delays = true;
  GossipRun run(&mesh, options);
  const bool machine = std::get<1>(GetParam()) == What::kMachine;
  ASSERT_TRUE(Await([&] { return run.trainer(kStill).IsStopped(); }));
  if (machine) mesh.daemon(kStill).Signal(SIGSTOP);
  ASSERT_TRUE(run.AwaitRounds(100, {0}));
  const std::vector<float> others = run.Trace(0).back();
  EXPECT_GT(Distance(others, run.Trace(kStill).back()), 1e-4);

  if (machine) mesh.daemon(kStill).Signal(SIGCONT);
  run.trainer(kStill).Signal(SIGCONT);
  ASSERT_TRUE(Await([&] { return Rejoins(run, kStill) > 0; }));
  EXPECT_TRUE(run.AwaitRounds(20));
  run.Stop();
  for (int k = 0; k < kReplicas; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0) << "replica " << k;
    ASSERT_EQ(result.weights.size(), options.parameters);
    EXPECT_LT(Distance(others, result.weights), 1e-5) << "replica " << k;
    EXPECT_EQ(Rejoins(run, k), k == kStill ? 1u : 0u) << "replica " << k;
  }
}

}  // namespace
}  // namespace weightmesh::standstill_test
