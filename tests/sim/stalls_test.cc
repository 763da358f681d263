// Tests in the simulator that when one machine of a `weightmesh run --ddp` job hangs, every daemon
// names that machine as the bottleneck. A pause that all machines share, such as an evaluation,
// must blame nobody.
//
// The daemons run their real decision logic in virtual time. A ScriptedAgent stands in for each
// machine's training script.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <deque>

#include "tests/sim/linked_mesh.h"
#include "tests/sim/world/scripted_agent.h"
#include "tests/testing/environment.h"

namespace weightmesh::collective {
namespace {

// Three machines with two ranks each. The fourth daemon only watches.
struct WatchedJob {
  static sim::SimOptions Options() {
    sim::SimOptions options = sim::OptionsOf({.model_bytes = 4, .mode = Mode::kOverlap});
    options.seed = TestSeed();
    options.run.replicas_min = 3;
    return options;
  }

  explicit WatchedJob(Script script) {
    script.machines = 3;
    script.ranks = 2;
    script.steps = 100'000;
    sim.StartNodes();
    sim.RunFor(absl::Seconds(3));
    for (uint32_t k = 0; k < script.machines; ++k) {
      agents.emplace_back(&sim, k, k + 1, k, script);
      // By the prefix "RANK-NAME/" a daemon finds the agent to which a replica belongs.
      const auto name = [k](sim::TrainerOptions* options) {
        options->name = absl::StrCat(k, "-host", k, "/0");
      };
      sim.AddTrainer(k, k, name).Start();
    }
    sim.RunFor(absl::Seconds(10));
  }
  Bottleneck FoundBy(uint32_t node) { return sim.node(node).core().Progress("").at(0).bottleneck; }

  sim::Simulator sim{Options()};
  std::deque<ScriptedAgent> agents;
};

TEST(SimStalls, EveryDaemonNamesTheMachineThatHangs) {
  for (const uint64_t gathers_every : {0, 1, 5}) {
    for (const uint32_t hung : {0, 2}) {
      // The others get stuck in an all-gather after every step or every fifth. With 0 there is
      // none, and they get stuck in the barrier that keeps them within a few steps of the slowest.
      WatchedJob job({.gathers_every = gathers_every});
      job.agents[hung].is_over = true;  // it stays connected, but asks nothing more
      job.sim.RunFor(absl::Seconds(20));
      for (uint32_t node = 0; node < job.sim.nodes(); ++node) {
        EXPECT_THAT(job.FoundBy(node).finding, ::testing::ContainsRegex(absl::StrCat(
                                                   "stalled trainer on [a-z]+", hung, ".*ranks ",
                                                   2 * hung, " to .* the others wait")));
      }
    }
  }
}

// All evaluate for a minute after every 50th step. Machine 1 needs 5 s more, which is no stall.
TEST(SimStalls, NobodyIsNamedWhileAllEvaluate) {
  WatchedJob job({.averages_every = 50, .evaluation_time = absl::Seconds(60)});
  job.agents[1].script.evaluation_time = absl::Seconds(65);
  for (int second = 0; second < 300; ++second) {
    job.sim.RunFor(absl::Seconds(1));
    for (uint32_t node = 0; node < job.sim.nodes(); ++node)
      ASSERT_EQ(job.FoundBy(node).machine, "") << job.FoundBy(node).finding;
  }
}

}  // namespace
}  // namespace weightmesh::collective
