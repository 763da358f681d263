// Tests in the simulator what the daemons decide when the machines of a `weightmesh run --ddp` job
// come and go: when a loss ends the script, who is named, and which world follows.
//
// An *agent* is the process that replaces torchrun on a machine, and a *world* is one start of the
// script on all machines.
#include "tests/sim/world/fleet.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <set>

#include "daemon/core/base/hash.h"
#include "daemon/core/collective/remote_members.h"
#include "daemon/core/collective/step_barrier.h"
#include "tests/testing/environment.h"

namespace weightmesh::collective::fleet_test {
namespace {

using ::testing::Contains;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

constexpr Script kFixed = {.steps = 1'000'000, .gathers_every = 5, .keeps_going = false};

Script Restartable(uint64_t machines_min, uint64_t machines_max) {
  Script script = kFixed;
  script.machines = machines_max;
  script.machines_min = machines_min;
  script.restarts = true;
  return script;
}

void ExpectOnlyExactResults(const Fleet& fleet) {
  for (const ScriptedAgent& agent : fleet.agents) {
    for (const auto& [key, values] : agent.results) {
      // An agent checks the first gather by itself.
      if (key == Key{}) continue;
      ASSERT_EQ(values.size(), agent.position.machines);
    }
  }
}

TEST(SimFleet, ALossEndsTheJobAndAllNameTheSameMachine) {
  Fleet fleet(kFixed, 4);
  fleet.RunFor(absl::Seconds(5));
  const std::string name =
      absl::StrCat("host2 (rank ", fleet.on[2]->position.node_rank, ") is lost");
  fleet.on[2]->Kill();
  fleet.RunFor(absl::Seconds(1));
  for (const uint32_t node : {0, 1, 3}) {
    EXPECT_EQ(fleet.on[node]->last.type, AnswerType::kLost);
    EXPECT_EQ(fleet.on[node]->last.recovery, Recovery::kSaveAndFail);
    EXPECT_THAT(fleet.on[node]->last.text, HasSubstr(name));
    EXPECT_EQ(fleet.on[node]->present.front(), 0) << "they agree on who saves the model";
  }
  ExpectOnlyExactResults(fleet);
}

TEST(SimFleet, AMachineMayBeSilentForAlmostAMinute) {
  Fleet fleet(kFixed, 4);
  fleet.RunFor(absl::Seconds(5));
  fleet.CutOff({3});
  fleet.RunFor(kLostAfter - absl::Seconds(15));
  fleet.CutOff({});
  fleet.RunFor(absl::Seconds(20));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(4));
  fleet.CutOff({3});
  fleet.RunFor(kLostAfter + absl::Seconds(10));
  EXPECT_THAT(fleet.on[0]->last.text, HasSubstr("host3"));
  EXPECT_TRUE(std::ranges::all_of(fleet.agents, &ScriptedAgent::is_over));
  ExpectOnlyExactResults(fleet);
}

TEST(SimFleet, ALossDuringALongEvaluationIsNotForgotten) {
  Script script = kFixed;
  script.machines = 2;
  script.averages_every = 20;
  script.evaluation_time = absl::Minutes(20);
  Fleet fleet(script, 2);
  fleet.RunFor(absl::Seconds(10));
  fleet.KillMachine(1);
  fleet.RunFor(absl::Minutes(21));
  EXPECT_THAT(fleet.on[0]->last.text, HasSubstr("host1 (rank 1) is lost"));
}

TEST(SimFleet, AMachineThatFinishesEarlyIsLostOnlyIfASignalHasEndedIt) {
  for (const bool was_signalled : {false, true}) {
    Fleet fleet({.machines = 2, .steps = 100, .gathers_every = 0, .keeps_going = false}, 2);
    fleet.on[1]->script.steps = 30;
    fleet.on[1]->script.was_signalled = was_signalled;
    fleet.RunFor(absl::Seconds(20));
    EXPECT_EQ(fleet.on[0]->has_finished, !was_signalled) << fleet.on[0]->last.text;
  }
}

// The other machine then comes to a collective, to a step barrier, or to its own end.
TEST(SimFleet, AScriptThatExitsWithAnErrorIsLost) {
  for (const auto& [steps, gathers_every] : {std::pair(100U, 1U), {100, 0}, {30, 0}}) {
    Fleet fleet(
        {.machines = 2, .steps = steps, .gathers_every = gathers_every, .keeps_going = false}, 2);
    fleet.on[1]->script.steps = 30;
    fleet.on[1]->script.evaluation_time = absl::Milliseconds(500);
    fleet.on[1]->script.fails_at_exit = true;
    fleet.RunFor(absl::Seconds(20));
    EXPECT_THAT(fleet.on[0]->last.text,
                HasSubstr("(rank 1) is lost, because its script has failed"));
  }
}

TEST(SimFleet, NobodySucceedsIfRank0DiesInItsLastSave) {
  for (const bool keeps_going : {false, true}) {
    Fleet fleet({.machines = 2, .steps = 20, .keeps_going = keeps_going}, 2);
    fleet.on[0]->script.evaluation_time = absl::Minutes(1);
    fleet.RunFor(absl::Seconds(20));
    fleet.on[0]->Kill();
    fleet.RunFor(absl::Seconds(1));
    EXPECT_FALSE(fleet.on[1]->has_finished);
    EXPECT_THAT(fleet.on[1]->last.text, HasSubstr("host0 (rank 0) is lost"));
  }
}

TEST(SimFleet, AFixedJobWaitsForAReplacementThatMayTakeRank0) {
  Fleet fleet(Restartable(0, 3), 3);
  fleet.RunFor(absl::Seconds(5));
  const uint64_t rank_of_1 = fleet.on[1]->position.node_rank;
  fleet.KillMachine(0);
  fleet.RunFor(absl::Minutes(2));
  EXPECT_EQ(fleet.agents[1].last.recovery, Recovery::kSaveAndRestart);
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre());
  const ScriptedAgent& replacement = fleet.Add(3);
  fleet.RunFor(absl::Seconds(8));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  EXPECT_EQ(replacement.position.node_rank, 0);
  EXPECT_EQ(fleet.on[1]->position.node_rank, rank_of_1);
}

TEST(SimFleet, AnElasticJobStartsSmallGrowsAndOutlivesItsFirstMachine) {
  Script script = Restartable(1, 3);
  script.stored_step = 7;
  Fleet fleet(script, 2);
  fleet.RunFor(absl::Seconds(25));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre()) << "the third machine may still come";
  fleet.RunFor(absl::Seconds(5));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(2));
  const ScriptedAgent& second = *fleet.on[1];
  fleet.KillMachine(0);
  fleet.RunFor(absl::Seconds(22));
  EXPECT_EQ(second.last.recovery, Recovery::kRestart);
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(1));
  for (const uint32_t node : {2, 3}) fleet.Add(node);
  fleet.RunFor(absl::Seconds(8));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  EXPECT_EQ(fleet.on[1]->position.node_rank, 0);
  const ScriptedAgent& spare = fleet.Add(4);
  fleet.RunFor(absl::Seconds(5));
  EXPECT_THAT(spare.notices, ElementsAre(HasSubstr("all 3 machines of the job are there")));
}

TEST(SimFleet, AnElasticJobPausesBelowItsMinimum) {
  Fleet fleet(Restartable(2, 3), 3);
  fleet.RunFor(absl::Seconds(5));
  for (const uint32_t node : {0, 1}) fleet.on[node]->Kill();
  fleet.RunFor(absl::Minutes(2));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre());
  fleet.Add(3);
  fleet.RunFor(absl::Seconds(8));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(2));
}

TEST(SimFleet, OnlyOneSideOfAPartitionGoesOn) {
  for (const std::set<uint32_t>& side : {std::set<uint32_t>{0}, {0, 1}, {2, 3}, {3}}) {
    Fleet fleet(Restartable(1, 4), 4);
    fleet.RunFor(absl::Seconds(5));
    fleet.CutOff(side);
    fleet.RunFor(absl::Minutes(3));
    EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(side.size() == 1 ? 3 : 2));
    EXPECT_EQ(fleet.on[0]->position.has_rank(), side != std::set<uint32_t>{0});
    fleet.CutOff({});
    fleet.RunFor(absl::Minutes(2));
    EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(4));
  }
}

TEST(SimFleet, AFrameworkNeverTrainsInASmallerWorld) {
  Script script = Restartable(1, 3);
  script.needs_all = true;
  Fleet fleet(script, 2);
  fleet.RunFor(absl::Minutes(2));
  EXPECT_THAT(fleet.agents[0].last.text, HasSubstr("needs all 3 machines"));
  fleet.Add(2);
  fleet.RunFor(absl::Seconds(5));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  fleet.on[1]->Kill();
  fleet.RunFor(absl::Minutes(2));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre());
  for (const ScriptedAgent& agent : fleet.agents)
    EXPECT_TRUE(agent.step == 0 || agent.position.machines == 3);
}

TEST(SimFleet, AScriptThatHangsDoesNotHoldUpTheRestart) {
  Script script = Restartable(1, 3);
  script.timeout_ms = 20'000;
  Fleet fleet(script, 3);
  fleet.RunFor(absl::Seconds(5));
  fleet.on[2]->script.step_time = absl::Hours(1);
  fleet.RunFor(absl::Seconds(35));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(2));
}

TEST(SimFleet, TheNextRankIsToldToKeepACopyOfTheCheckpoint) {
  Fleet fleet(kFixed, 4);
  fleet.RunFor(absl::Seconds(5));
  EXPECT_EQ(fleet.on[0]->last.backup.step, 0);
  fleet.on[0]->script.offered_step = 20;
  fleet.RunFor(absl::Seconds(1));
  for (const auto& [node, agent] : fleet.on) {
    EXPECT_EQ(agent->last.backup.step, 20);
    EXPECT_EQ(agent->last.backup.keeper, 1);
    if (agent->position.node_rank == 1) agent->script.stored_step = 20;
  }
  fleet.RunFor(absl::Seconds(1));
  EXPECT_EQ(fleet.on[0]->last.backup.step, 0);
}

// A Trainer whose work can be dealt. With `machines_min` 0 the job has a fixed size.
Script Dealt(uint64_t machines_min, uint64_t machines_max) {
  Script script = kFixed;
  script.machines = machines_max;
  script.machines_min = machines_min;
  script.deals = script.is_joinable = true;
  return script;
}

TEST(SimFleet, AJobThatDealsGoesOnAfterALossAndTakesInAReplacement) {
  Fleet fleet(Dealt(0, 4), 4);
  fleet.RunFor(absl::Seconds(10));
  const ScriptedAgent &first = *fleet.on[0], &lost = *fleet.on[2];
  fleet.KillMachine(2);
  fleet.RunFor(kAbsentAfter + absl::Seconds(3));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(4));
  const MachineProgress& known = first.last.machines.at(lost.position.node_rank);
  EXPECT_EQ(known.trains, 0);
  EXPECT_LE(known.synced_step, lost.step / 2) << "a later step would leave batches unread";
  EXPECT_GE(known.synced_step + kLeadSteps, lost.step / 2);
  const ScriptedAgent& replacement = fleet.Add(4);
  fleet.RunFor(absl::Seconds(8));
  EXPECT_EQ(replacement.position.node_rank, lost.position.node_rank);
  EXPECT_THAT(first.present, ElementsAre(0, 1, 2, 3));
  EXPECT_FALSE(first.is_over) << "nobody has restarted";
}

TEST(SimFleet, AJobThatDealsStartsWithVacanciesAndPausesBelowItsMinimum) {
  Fleet fleet(Dealt(2, 5), 2);
  fleet.RunFor(absl::Minutes(1));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(5));
  EXPECT_THAT(fleet.on[0]->present, ElementsAre(0, 1));
  fleet.Add(2);
  fleet.RunFor(absl::Seconds(8));
  EXPECT_THAT(fleet.on[0]->present, ElementsAre(0, 1, 2));
  for (const uint32_t node : {1, 2}) fleet.on[node]->Kill();
  fleet.RunFor(absl::Minutes(1));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre());
  fleet.Add(3);
  fleet.RunFor(absl::Seconds(10));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(5));
  for (const ScriptedAgent& agent : fleet.agents)
    EXPECT_TRUE(agent.step == 0 || agent.position.machines == 5);
}

TEST(SimFleet, AJobThatDealsRestartsToGiveRank0ToTheNextMachine) {
  Fleet fleet(Dealt(0, 3), 3);
  fleet.RunFor(absl::Seconds(5));
  const uint32_t keeper = fleet.on[1]->position.node_rank == 1 ? 1 : 2;
  fleet.KillMachine(0);
  const ScriptedAgent& replacement = fleet.Add(3);
  fleet.RunFor(absl::Seconds(25));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  EXPECT_EQ(fleet.on[keeper]->position.node_rank, 0);
  EXPECT_THAT(fleet.on[keeper]->present, ElementsAre(0, 1, 2));
  EXPECT_GT(replacement.position.first_barrier, 0) << "the restart does not wait for its copy";
}

TEST(SimFleet, ARestartDoesNotWaitForMachinesThatCanJoinLater) {
  Fleet fleet(Dealt(0, 3), 3);
  fleet.RunFor(absl::Seconds(5));
  const uint64_t generation = fleet.on[1]->position.generation;
  fleet.on[0]->Kill();
  fleet.RunFor(absl::Seconds(4));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  EXPECT_NE(fleet.on[1]->position.generation, generation);
}

TEST(SimFleet, WithLongStepsALateMachineIsIdleForAtMostThreeOfThem) {
  for (const int delay : {0, 10, 20, 30}) {
    Script script = Dealt(0, 3);
    script.step_time = absl::Seconds(10);
    script.gathers_every = 0;
    Fleet fleet(script, 3);
    fleet.RunFor(absl::Seconds(65));
    fleet.on[2]->Kill();
    fleet.RunFor(absl::Seconds(10 + delay));
    ScriptedAgent& late = fleet.Add(2);
    late.script.join_peeks = 12;
    fleet.RunFor(absl::Seconds(14));
    const uint64_t ready_at = fleet.on[0]->step;
    fleet.RunFor(absl::Seconds(40));
    EXPECT_THAT(fleet.on[0]->present, ElementsAre(0, 1, 2));
    EXPECT_LE(late.position.first_barrier, ready_at + 3);
  }
}

TEST(SimFleet, AWorldWithoutRank0GrantsNoRankToItsFirstLeaver) {
  Fleet fleet(Dealt(0, 4), 4);
  fleet.RunFor(absl::Seconds(5));
  fleet.on[0]->Kill();
  fleet.sim.RunFor(absl::Seconds(2));  // unlike fleet.RunFor, this restarts nobody
  ASSERT_TRUE(fleet.on[1]->last.may_restart);
  fleet.on[1]->Kill();
  const ScriptedAgent& early = fleet.Add(1);
  fleet.sim.RunFor(absl::Seconds(5));
  EXPECT_FALSE(early.position.has_rank());
  fleet.RunFor(absl::Seconds(20));
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(4));
  EXPECT_THAT(fleet.on[2]->present, ElementsAre(0, 1, 2));
}

TEST(SimFleet, ALateMachineThatWaitsForWeightsDoesNotHoldUpTheRestart) {
  Fleet fleet(Dealt(1, 3), 2);
  fleet.RunFor(absl::Minutes(1));
  ScriptedAgent& late = fleet.Add(2);
  late.script.join_peeks = 1000;
  fleet.RunFor(absl::Seconds(10));
  ASSERT_TRUE(late.position.has_rank());
  fleet.on[0]->Kill();
  fleet.RunFor(absl::Seconds(30));
  EXPECT_EQ(late.last.recovery, Recovery::kJoinAgain);
  EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(3));
  EXPECT_THAT(fleet.on[1]->present, ElementsAre(0, 1));
}

TEST(SimFleet, AMachineWhoseWorkWasTakenOverJoinsAnewAndReplaysNoStep) {
  Script script = Dealt(0, 3);
  script.gathers_every = 0;
  Fleet fleet(script, 3);
  fleet.RunFor(absl::Seconds(5));
  const ScriptedAgent &first = *fleet.on[0], &silent = *fleet.on[2];
  fleet.CutOff({2});
  fleet.RunFor(kTakenOverAfter + absl::Seconds(15));
  const uint64_t stalled_at = silent.step, others_at = first.step;
  EXPECT_GT(others_at, stalled_at + 50);
  fleet.CutOff({});
  fleet.RunFor(absl::Seconds(30));
  EXPECT_EQ(silent.last.recovery, Recovery::kJoinAgain);
  EXPECT_EQ(silent.step, stalled_at);
  EXPECT_GT(fleet.on[2]->position.first_barrier, others_at);
  EXPECT_THAT(first.present, ElementsAre(0, 1, 2));
}

TEST(SimFleet, OnlyOneSideOfAPartitionTakesOver) {
  for (const std::set<uint32_t>& side : {std::set<uint32_t>{0}, {0, 1}, {2, 3}, {3}}) {
    Script script = Dealt(0, 4);
    script.restarts = true;
    Fleet fleet(script, 4);
    fleet.RunFor(absl::Seconds(5));
    fleet.CutOff(side);
    fleet.RunFor(absl::Minutes(3));
    const auto has_rank = [](const auto& each) { return each.second->position.has_rank(); };
    EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(4));
    EXPECT_EQ(std::ranges::count_if(fleet.on, has_rank), side.size() == 1 ? 3 : 2);
    fleet.CutOff({});
    fleet.RunFor(absl::Minutes(2));
    EXPECT_THAT(fleet.on[0]->present, ElementsAre(0, 1, 2, 3));
  }
}

TEST(SimFleet, AJobThatDealsOutlivesAnyChurnInOneWorld) {
  for (uint64_t seed = TestSeed();
       seed < TestSeed() + FromEnvironment("WEIGHTMESH_COLLECTIVE_SEEDS", 20); ++seed) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    Script script = Dealt(1, 6);
    script.is_joinable = seed % 3 != 0;
    Fleet fleet(script, 6, seed);
    fleet.sim.Disorder(absl::Milliseconds(100), 0.1);
    fleet.RunFor(absl::Seconds(10));
    const auto is_alive = [](const auto& each) { return !each.second->is_over; };
    const auto trains = [](const auto& each) {
      return !each.second->is_over && each.second->step > 0;
    };
    for (int event = 0; event < 12; ++event) {
      const auto node = static_cast<uint32_t>(random.Below(6));
      if (fleet.on[node]->is_over) {
        fleet.Add(node);
      } else if (std::ranges::count_if(fleet.on, trains) > 1) {
        random.Below(2) == 0 ? fleet.KillMachine(node) : fleet.on[node]->Kill();
      }
      fleet.RunFor(absl::Milliseconds(250 + random.Below(20'000)));
      ASSERT_LE(fleet.TrainingWorlds().size(), 1);
      fleet.RunFor(absl::Milliseconds(250));
    }
    fleet.RunFor(absl::Minutes(2));
    EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(6));
    for (const auto& [node, agent] : fleet.on) {
      if (agent->is_over) continue;
      EXPECT_EQ(agent->present.size(), std::ranges::count_if(fleet.on, is_alive));
      EXPECT_THAT(agent->present, Contains(0));
    }
  }
}

// Machines crash, die and come at random, also while the job restarts.
TEST(SimFleet, OneWorldWithAllMachinesFollowsAnyChurn) {
  for (uint64_t seed = TestSeed();
       seed < TestSeed() + FromEnvironment("WEIGHTMESH_COLLECTIVE_SEEDS", 20); ++seed) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    Fleet fleet(Restartable(1, 6), 6, seed);
    fleet.sim.Disorder(absl::Milliseconds(100), 0.1);
    fleet.RunFor(absl::Seconds(10));
    const auto is_alive = [](const auto& each) { return !each.second->is_over; };
    const auto trains = [](const auto& each) {
      return !each.second->is_over && each.second->step > 0;
    };
    for (int event = 0; event < 12; ++event) {
      const auto node = static_cast<uint32_t>(random.Below(6));
      if (fleet.on[node]->is_over) {
        fleet.Add(node);
      } else if (std::ranges::count_if(fleet.on, trains) > 1) {
        random.Below(2) == 0 ? fleet.KillMachine(node) : fleet.on[node]->Kill();
      }
      fleet.RunFor(absl::Milliseconds(250 + random.Below(20'000)));
      ASSERT_LE(fleet.TrainingWorlds().size(), 1);
      fleet.RunFor(absl::Milliseconds(250));
    }
    fleet.RunFor(absl::Minutes(2));
    EXPECT_THAT(fleet.TrainingWorlds(), ElementsAre(std::ranges::count_if(fleet.on, is_alive)));
    ExpectOnlyExactResults(fleet);
  }
}

}  // namespace
}  // namespace weightmesh::collective::fleet_test
