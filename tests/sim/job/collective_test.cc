// Tests the daemons' side of `weightmesh run --ddp` (daemon/core/collective) in the simulator: node
// ranks, step barriers, all-gathers and restarts. Scripted agents stand in for the machines. Those
// that survive lost messages and deaths must get identical results.
//
// These jobs keep going after a loss. fleet_test.cc has those that end or restart.
//
// An *agent* is the process that replaces torchrun on a machine. A *seat* is a node rank, and a
// *world* is one start of the script on all machines. An agent's `results[{n}]` holds the values of
// its nth gather (from 0), by node rank.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <deque>
#include <numeric>
#include <span>

#include "daemon/core/base/hash.h"
#include "daemon/core/collective/local_member.h"
#include "tests/sim/world/scripted_agent.h"
#include "tests/testing/environment.h"

namespace weightmesh::collective {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

std::vector<uint64_t> Seeds(uint64_t usual) {
  std::vector<uint64_t> seeds(FromEnvironment("WEIGHTMESH_COLLECTIVE_SEEDS", usual));
  std::iota(seeds.begin(), seeds.end(), TestSeed());
  return seeds;
}

sim::SimOptions MeshOf(uint64_t nodes, uint64_t seed) {
  sim::SimOptions options;
  options.nodes = nodes;
  options.seed = seed;
  options.control_delay = absl::Milliseconds(50);
  options.control_jitter = {};
  return options;
}

// A job in which agent k asks for node rank k. There is one spare node. By default four machines
// gather once, take 40 steps of 100 ms with a gather after each, and end with an average.
struct Job {
  explicit Job(const Script& given, uint64_t seed = 1, uint32_t agents_of_node = 1)
      : script(given), sim(MeshOf(given.machines + 1, seed)) {
    sim.StartNodes();
    sim.RunFor(absl::Seconds(3));
    for (uint32_t k = 0; k < script.machines; ++k) Add(k / agents_of_node, k);
  }
  ScriptedAgent& Add(uint32_t node, uint64_t requested_rank = kNone) {
    return agents.emplace_back(&sim, node, Mix64(agents.size() + 1), requested_rank, script);
  }
  void RunTo(uint64_t step, size_t k = 0) {
    ASSERT_TRUE(sim.RunUntil([&] { return agents[k].step >= step; }, absl::Minutes(5)));
  }
  void KillMachine(uint32_t k) {
    agents[k].is_over = true;
    sim.node(k).Kill();
  }
  void Finish() {
    EXPECT_TRUE(sim.RunUntil([&] { return std::ranges::all_of(agents, &ScriptedAgent::is_over); },
                             absl::Minutes(9)));
    for (const ScriptedAgent& agent : agents) {
      for (const auto& [key, values] : agent.results) {
        for (const auto& [node_rank, value] : values)
          ASSERT_TRUE(value == agent.ValueOf(node_rank, key));
      }
    }
  }
  // Expects that the machines which have taken all steps got the same results.
  void ExpectAgreement() const {
    std::map<Key, ScriptedAgent::Values> first;
    for (const ScriptedAgent& agent : agents) {
      if (agent.step < script.steps) continue;
      for (const auto& [key, values] : agent.results) {
        ASSERT_TRUE(first.emplace(key, values).first->second == values) << "count " << key.count;
      }
    }
  }
  // Expects that all have finished with the same averages, and that no gather lacks a machine.
  void ExpectExact() const {
    for (const ScriptedAgent& agent : agents) {
      EXPECT_TRUE(agent.has_finished) << agent.last.text;
      EXPECT_EQ(agent.averages, agents[0].averages);
      for (const auto& [key, values] : agent.results) ASSERT_EQ(values.size(), script.machines);
    }
  }
  // Restarts the script as real agents do, each at its own time. REQUIRES: agent k is on node k.
  void Restart(std::vector<uint32_t> holders, uint64_t seed) {
    CounterRng random(seed);
    std::rotate(holders.begin(), holders.begin() + static_cast<int>(random.Below(holders.size())),
                holders.end());
    for (const uint32_t k : holders) {
      agents[k].Kill();
      sim.RunFor(absl::Milliseconds(random.Below(2) * random.Below(3000)));
      agents.emplace_back(&sim, k, Mix64(agents.size() + 1), agents[k].position.node_rank, script,
                          agents[k].position);
      sim.RunFor(absl::Milliseconds(random.Below(2) * random.Below(3000)));
    }
  }
  void ExpectNewWorld() {
    sim.RunFor(absl::Seconds(20));
    EXPECT_EQ(std::ranges::count(agents, false, &ScriptedAgent::is_over), script.machines);
    for (ScriptedAgent& agent : agents) {
      if (agent.is_over) continue;
      EXPECT_NE(agent.position.generation, agents[0].position.generation);
      EXPECT_EQ(agent.results[{1}].size(), script.machines);
    }
  }
  // Adds a returning machine that has the checkpoint of `stored_step`.
  ScriptedAgent& Return(uint32_t node, uint64_t stored_step, uint64_t requested_rank = kNone) {
    Script own = script;
    own.stored_step = stored_step;
    return agents.emplace_back(&sim, node, Mix64(agents.size() + 1), requested_rank, own);
  }
  bool MayRestartSoon(size_t k) {
    sim.RunFor(absl::Seconds(15));
    return agents[k].last.may_restart;
  }

  Script script;
  sim::Simulator sim;
  std::deque<ScriptedAgent> agents;
};

TEST(SimCollective, AGatherTakesHalfARoundTrip) {
  Job job({.machines = 8});
  job.Finish();
  job.ExpectExact();
  for (const ScriptedAgent& agent : job.agents) {
    // There are 1 + 40 gathers and the average. A message takes 50 ms, so two gathers take 100 ms.
    EXPECT_EQ(agent.results.size(), 42);
    EXPECT_EQ(agent.waits[20] + agent.waits[21], absl::Milliseconds(100));
    EXPECT_THAT(agent.notices, IsEmpty());
  }
}

TEST(SimCollective, AllAreExactAndMeetInOneOrderThroughLossAndDisorder) {
  for (const uint64_t seed : Seeds(30)) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    Job job({.machines = 1 + random.Below(6),
             .gathers_every = random.Below(4) * 3,
             .padding_bytes = random.Below(2) * 20'000},
            seed, 1 + random.Below(2));
    for (ScriptedAgent& agent : job.agents) {
      agent.script.step_time = absl::Milliseconds(1 + random.Below(200));
      agent.script.averages_every = std::array{0, 0, 7, 9, 13}[random.Below(5)];
    }
    job.sim.Lose(0, 0.01);  // 1 % of the daemons' messages
    // Messages are delayed by up to 150 ms, and a tenth of them arrive twice.
    job.sim.Disorder(absl::Milliseconds(150), 0.1);
    job.Finish();
    job.ExpectExact();
  }
}

TEST(SimCollective, SurvivorsAgreeOnWhoWasAbsent) {
  for (const uint64_t seed : Seeds(60)) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    Job job({.machines = 6, .steps = 30, .averages_every = 7, .padding_bytes = seed % 2 * 20'000},
            seed);
    job.sim.Disorder(absl::Milliseconds(100), 0.1);
    job.RunTo(3);
    // Each victim reaches only some machines in its last moments. An *arbiter* then decides the
    // gather's result for all. The low ranks are the arbiters, so ranks 0 and 1 die, too.
    for (const uint64_t victim : {3 + random.Below(3), uint64_t{0}, uint64_t{1}}) {
      job.sim.control().Block([victim, deaf = random.Next()](uint32_t from, uint32_t to) {
        return from == victim && (deaf >> to & 1) != 0;
      });
      job.sim.RunFor(absl::Milliseconds(random.Below(600)));
      random.Below(2) == 0 ? job.KillMachine(victim) : job.agents[victim].Kill();
      job.sim.control().Block(nullptr);
      job.sim.RunFor(absl::Milliseconds(random.Below(7000)));
    }
    job.Finish();
    job.ExpectAgreement();
    for (const ScriptedAgent& agent : job.agents) {
      if (agent.step < 30) continue;
      for (const auto& [key, values] : agent.results)
        ASSERT_TRUE(values.contains(agent.position.node_rank));
    }
    EXPECT_GE(std::ranges::count(job.agents, 30, &ScriptedAgent::step), 3);
  }
}

// Machine 3 sends its value of gather 4 only to machine 2, and then dies.
TEST(SimCollective, AValueThatOnlyOneMachineHasGotCountsForAll) {
  Job job({.step_time = absl::Seconds(1)});
  job.RunTo(3);
  job.sim.RunFor(absl::Milliseconds(800));
  job.sim.control().Block([](uint32_t from, uint32_t to) { return from == 3 && to != 2; });
  job.sim.RunFor(absl::Milliseconds(600));
  job.KillMachine(3);
  job.Finish();
  job.ExpectAgreement();
  EXPECT_EQ(job.agents[0].results[{4}].size(), 4);
  EXPECT_EQ(job.agents[0].results[{5}].size(), 3);
  EXPECT_THAT(job.agents[0].present, ElementsAre(0, 1, 2));
}

TEST(SimCollective, ARestartedDaemonChangesNoResult) {
  for (const uint64_t seed : Seeds(20)) {
    SCOPED_TRACE(seed);
    Job job({.averages_every = 3}, seed);
    job.RunTo(5);
    job.sim.RunFor(absl::Milliseconds(seed * 37 % 500));
    job.sim.node(seed % 4).Kill();
    job.sim.RunFor(absl::Seconds(1));
    job.sim.node(seed % 4).Start();
    job.agents[seed % 4].Connect();
    job.Finish();
    job.ExpectExact();
  }
}

TEST(SimCollective, BothSidesOfAPartitionTrainOnAndAreExactAfterwards) {
  for (const uint64_t seed : Seeds(8)) {
    SCOPED_TRACE(seed);
    Job job({.steps = 900, .averages_every = 50}, seed);
    job.RunTo(5);
    job.sim.Part([edge = seed % 3](uint32_t a, uint32_t b) { return (a <= edge) != (b <= edge); });
    job.sim.RunFor(absl::Seconds(20 + seed % 8 * 5));
    for (const ScriptedAgent& agent : job.agents) EXPECT_GT(agent.step, 20);
    job.sim.Part(nullptr);
    job.Finish();
    for (ScriptedAgent& agent : job.agents) EXPECT_EQ(agent.results[{900}].size(), 4);
  }
}

// A large value is sent in *pieces*, one gather each. Every collective here reserves 8 gather
// numbers and uses 3, but machine 2 uses only the first. That happens to a machine that has missed
// the first piece of another's value, because it cannot know that more follow.
TEST(SimCollective, NobodyWaitsForAPieceThatAMachineHasPassedOver) {
  Job job({.machines = 3, .averages_every = 7, .block = 8, .pieces = 3});
  job.agents[2].script.pieces = 1;
  job.Finish();
  job.ExpectAgreement();
  EXPECT_EQ(job.agents[0].averages.size(), 6);  // at steps 7, 14, 21, 28, 35 and 40
  for (const auto& [key, values] : job.agents[0].results)
    EXPECT_EQ(values.size(), key.count % 8 == 0 ? 3 : 2) << key.count;
}

TEST(SimCollective, NobodyWaitsAtABarrierThatAMachineHasLeftOut) {
  Job job({.machines = 3, .gathers_every = 0, .averages_every = 1});
  job.agents[1].script.barriers_every = 2;
  job.Finish();
  job.ExpectExact();
}

TEST(SimCollective, ABroadcastOutlastsAnOutageOfItsSource) {
  Job job({.source = 0});
  job.RunTo(5);
  job.sim.Part([](uint32_t a, uint32_t b) { return (a == 3) != (b == 3); });
  job.sim.RunFor(absl::Seconds(12));
  job.sim.Part(nullptr);
  job.Finish();
  job.ExpectAgreement();
  for (const auto& [key, values] : job.agents[3].results) EXPECT_TRUE(values.contains(0));
}

TEST(SimCollective, NobodyRunsAwayFromASlowMachineAndItIsNamed) {
  Job job({.step_time = absl::Milliseconds(250), .gathers_every = 0});
  job.agents[2].script.step_time = absl::Seconds(2);
  job.RunTo(20, 2);
  EXPECT_EQ(job.agents[1].step, 20 + kLeadSteps);
  job.Finish();
  EXPECT_THAT(job.agents[0].notices, ElementsAre(HasSubstr("host2 (rank 2) is slow")));
  EXPECT_THAT(job.agents[1].notices, IsEmpty());
}

TEST(SimCollective, EqualMachinesNeverWaitAtABarrier) {
  Job job({.steps = 300, .step_time = absl::Milliseconds(20), .gathers_every = 0});
  job.RunTo(100);
  const absl::Duration begun = job.sim.elapsed();
  job.RunTo(300);
  EXPECT_EQ(job.sim.elapsed() - begun, 200 * absl::Milliseconds(20));
}

// Machine 0 asks for an average at step 30, and then evaluates for three minutes.
TEST(SimCollective, TheOthersWaitWhileOneEvaluates) {
  Job job({.gathers_every = 0});
  job.agents[0].script.averages_every = 30;
  job.agents[0].script.evaluation_time = absl::Minutes(3);
  job.sim.RunFor(absl::Minutes(3));
  for (const ScriptedAgent& agent : job.agents) EXPECT_LE(agent.step, 31);
  job.Finish();
  job.ExpectExact();
  EXPECT_THAT(job.agents[1].notices, IsEmpty());
}

TEST(SimCollective, AScriptThatHangsIsLeftBehindAfterItsTimeout) {
  Job job({.timeout_ms = 200'000});
  job.RunTo(5);
  job.agents[1].script.step_time = absl::Hours(1);
  job.sim.RunFor(absl::Seconds(199));
  EXPECT_LE(job.agents[0].step, 7);
  EXPECT_THAT(job.agents[0].notices, testing::Contains(HasSubstr("the script of host1 (rank 1)")));
  job.sim.RunFor(absl::Seconds(20));
  EXPECT_TRUE(job.agents[0].has_finished);
}

// A loop is *movable* (`is_joinable`) if a machine can join it while it runs. Agents 4 and 5
// replace agents 0 and 2, so the last gather has four values again.
TEST(SimCollective, LateMachinesTakeTheFreeSeatsOfAMovableLoop) {
  for (const uint64_t seed : Seeds(30)) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    Job job({.steps = 600,
             .step_time = absl::Milliseconds(20 + random.Below(100)),
             .gathers_every = std::array<uint64_t, 3>{1, 5, 50}[seed % 3],
             .averages_every = 6,
             .is_joinable = true},
            seed);
    job.sim.Disorder(absl::Milliseconds(150), 0.1);
    job.RunTo(5);
    job.KillMachine(0);
    job.agents[2].Kill();
    for (const uint32_t node : {2, 4}) {
      job.sim.RunFor(absl::Milliseconds(random.Below(6000)));
      job.Add(node);
    }
    job.Finish();
    job.ExpectAgreement();
    for (const size_t k : {1, 3, 4, 5}) {
      EXPECT_EQ(job.agents[k].results[{600 / job.script.gathers_every}].size(), 4);
    }
  }
}

TEST(SimCollective, ALateMachineIsRefusedWithTheCauseAndDisturbsNobody) {
  for (const bool is_joinable : {false, true}) {
    Job job({.steps = 400, .is_joinable = is_joinable});
    job.RunTo(5);
    const ScriptedAgent& spare = job.Add(/*node=*/4);
    job.script.machines = 5;
    const ScriptedAgent& unfit = job.Add(/*node=*/4);
    job.Finish();
    EXPECT_EQ(spare.last.type, AnswerType::kExcluded);
    EXPECT_THAT(spare.last.text, HasSubstr(is_joinable ? "no rank is free" : "cannot be moved"));
    EXPECT_THAT(unfit.last.text, HasSubstr("--nnodes 4: give all machines the same"));
    EXPECT_LE(std::ranges::max(std::span(job.agents[0].waits).subspan(5)), absl::Milliseconds(100));
  }
}

TEST(SimCollective, TheStartWaitsForAMachineThatIsBeingFixed) {
  for (const uint32_t k : {0, 2}) {
    Job job({});
    job.agents[k].script.load_time = absl::Minutes(1);
    job.sim.RunFor(absl::Seconds(5));
    job.agents[k].Kill();
    job.sim.RunFor(absl::Minutes(1));
    const ScriptedAgent& fixed = job.Add(k, k == 0 ? 0 : kNone);
    job.Finish();
    EXPECT_EQ(fixed.position.node_rank, k);
    for (const auto& [key, values] : job.agents[1].results) EXPECT_EQ(values.size(), 4);
  }
}

TEST(SimCollective, MachinesThatFailTogetherBeginAnew) {
  Job job({});
  job.RunTo(5);
  for (uint32_t k = 0; k < 4; ++k) {
    job.agents[k].Kill();
    job.Add(k, k == 0 ? 0 : kNone);
    job.sim.RunFor(absl::Seconds(1));
  }
  job.Finish();
  for (size_t k = 4; k < 8; ++k) EXPECT_EQ(job.agents[k].results.size(), 42);
}

// A *restartable* loop cannot be joined, but all machines can resume it from a checkpoint. An
// answer's `may_restart` says that enough machines are present for a new world.
constexpr Script kRestartable = {.ranks = 2,
                                 .steps = 10'000,
                                 .step_time = absl::Seconds(2),
                                 .restarts = true,
                                 .saved_step = 2,
                                 .stored_step = 2};

TEST(SimCollective, MachinesThatReturnWaitWithoutALimitUntilAllRestart) {
  for (const uint64_t seed : Seeds(12)) {
    SCOPED_TRACE(seed);
    Job job(kRestartable, seed);
    job.sim.Disorder(absl::Milliseconds(150), 0.1);
    job.RunTo(3);
    job.KillMachine(2);
    job.agents[3].Kill();
    const ScriptedAgent& first = job.Return(/*node=*/4, /*stored_step=*/0);
    EXPECT_FALSE(job.MayRestartSoon(0));
    const ScriptedAgent& second =
        job.Return(/*node=*/3, /*stored_step=*/0, seed % 2 == 0 ? 3 : kNone);
    job.sim.RunFor(absl::Minutes(seed % 4 == 0 ? 11 : 1));
    EXPECT_TRUE(job.agents[0].last.may_restart && job.agents[1].last.may_restart);
    EXPECT_FALSE(first.position.has_rank() || second.position.has_rank());
    job.Restart({0, 1}, seed);
    job.ExpectNewWorld();
    EXPECT_THAT(first.notices,
                ElementsAre(HasSubstr("1 more, because a restart needs 4 machines")));
    EXPECT_THAT(second.notices, ElementsAre(HasSubstr("the script's next checkpoint")));
  }
}

TEST(SimCollective, TheCandidateWithTheNewestCheckpointTakesSeat0UnlessAnotherAsksForIt) {
  for (const uint64_t seed : Seeds(12)) {
    SCOPED_TRACE(seed);
    Job job(kRestartable, seed);
    job.sim.Disorder(absl::Milliseconds(150), 0.1);
    job.RunTo(3);
    for (const size_t k : {0, 3}) job.agents[k].Kill();
    const bool asks = seed % 2 == 0;
    const ScriptedAgent& older = job.Return(/*node=*/0, /*stored_step=*/1, asks ? 0 : kNone);
    const ScriptedAgent& newer = job.Return(/*node=*/3, /*stored_step=*/2);
    EXPECT_TRUE(job.MayRestartSoon(1));
    job.Restart({1, 2}, seed);
    job.ExpectNewWorld();
    EXPECT_EQ((asks ? older : newer).position.node_rank, 0);
  }
}

TEST(SimCollective, NobodyRestartsWhileNoMachineHasTheCheckpoint) {
  for (const uint64_t requested_rank : {uint64_t{0}, kNone}) {
    Job job(kRestartable);
    for (const size_t k : {1, 2, 3}) job.agents[k].script.stored_step = 0;
    job.RunTo(3);
    job.agents[0].Kill();
    ScriptedAgent& empty = job.Return(/*node=*/4, /*stored_step=*/0, requested_rank);
    EXPECT_FALSE(job.MayRestartSoon(1));
    EXPECT_THAT(empty.notices, ElementsAre(HasSubstr("has the script's checkpoint of step 2")));
    job.agents[2].script.stored_step = 2;  // any machine can supply it
    EXPECT_TRUE(job.MayRestartSoon(1));
    job.Restart({1, 2, 3}, 1);
    job.ExpectNewWorld();
    EXPECT_EQ(empty.position.node_rank, 0);
  }
}

TEST(SimCollective, AMachineThatHangsPreventsARestart) {
  Job job({.steps = 10'000, .timeout_ms = 5000, .restarts = true});
  job.RunTo(3);
  job.agents[3].Kill();
  job.Return(/*node=*/3, /*stored_step=*/0);
  job.Return(/*node=*/4, /*stored_step=*/0);
  EXPECT_TRUE(job.MayRestartSoon(0));
  job.agents[1].script.step_time = absl::Hours(1);
  EXPECT_FALSE(job.MayRestartSoon(0));
}

TEST(SimCollective, ARestartableLoopRefusesOnlyMachinesThatDoNotFit) {
  Job job(kRestartable);
  job.RunTo(3);
  const ScriptedAgent& spare = job.Add(/*node=*/4);
  job.sim.RunFor(absl::Minutes(1));
  EXPECT_THAT(spare.last.text, HasSubstr("no rank is free"));
  EXPECT_THAT(spare.notices, ElementsAre(HasSubstr("this machine cannot train")));
  job.agents[3].Kill();
  const ScriptedAgent& rival = job.Add(/*node=*/4, /*requested_rank=*/1);
  EXPECT_FALSE(job.MayRestartSoon(0));
  const ScriptedAgent& fit = job.Add(/*node=*/3);
  job.sim.RunFor(absl::Minutes(1));
  job.script.machines = 5;
  const ScriptedAgent& unfit = job.Add(/*node=*/4, /*requested_rank=*/0);
  EXPECT_TRUE(job.MayRestartSoon(0));
  EXPECT_THAT(rival.last.text, HasSubstr("has the node rank 1"));
  EXPECT_THAT(unfit.last.text, HasSubstr("--nnodes 4"));
  for (const size_t k : {0, 1, 2}) job.agents[k].Kill();
  job.sim.RunFor(absl::Seconds(590));
  EXPECT_FALSE(fit.is_over);
  job.sim.RunFor(absl::Seconds(20));
  EXPECT_THAT(fit.last.text, HasSubstr("within 10 minutes"));
}

TEST(SimCollective, AMachineThatFailsBeforeTheFirstStepWaitsForTheNextWorld) {
  for (const uint32_t k : {0, 2}) {
    Job job({.steps = 10'000, .setup_time = absl::Hours(1)});
    job.sim.RunFor(absl::Seconds(5));
    job.agents[k].Kill();
    job.script.setup_time = {};
    const ScriptedAgent& fixed = job.Return(k, /*stored_step=*/0);
    job.sim.RunFor(absl::Minutes(11));
    job.Restart({1, 2 - k, 3}, k);
    job.ExpectNewWorld();
    EXPECT_EQ(fixed.position.node_rank, k);
  }
}

TEST(SimCollective, AValueBeyondTheLimitIsRefused) {
  Job job({.machines = 1, .padding_bytes = kValueBytesMax});
  job.Finish();
  EXPECT_THAT(job.agents[0].last.text, HasSubstr("beyond the limit"));
}

}  // namespace
}  // namespace weightmesh::collective
