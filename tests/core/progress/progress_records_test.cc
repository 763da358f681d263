// Unit tests for the meters and logs from which a daemon reports a run's bottlenecks
// (daemon/core/progress): the load of links during a wait, a trainer's pace, lasting incidents, and
// lost machines.
//
// A trainer's *pace* is how its time divides between computing and waiting. An *incident* is a
// bottleneck that has lasted for a while, which the job's final summary should still report.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "daemon/core/progress/checkpoint_safety.h"
#include "daemon/core/progress/incident_log.h"
#include "daemon/core/progress/link_load_meter.h"
#include "daemon/core/progress/lost_machine_log.h"
#include "daemon/core/progress/pace_meter.h"
#include "daemon/core/progress/sample_counts.h"

namespace weightmesh {
namespace {

// Sends a megabyte to each of two daemons, and returns the meter's reading. The first transfer
// takes `first_seconds`, and the second five minutes.
LinkLoad LoadAfterTransfers(uint64_t first_seconds, bool is_waiting) {
  LinkLoadMeter meter;
  for (uint64_t second = 0; second < 300; ++second) {
    const auto sends = [second](uint64_t end) {
      return collective::Sends{1'000'000 * std::min(second, end) / end, second < end};
    };
    meter.Sample(absl::UnixEpoch() + absl::Seconds(second), is_waiting,
                 {{NodeId{1, 1}, sends(first_seconds)}, {NodeId{1, 2}, sends(300)}});
  }
  return meter.Read();
}

// `slow_node` names a link that is more than three times slower than the best, or is 0.
TEST(LinkLoadMeter, NamesOnlyALinkThatIsMuchSlowerDuringAWait) {
  EXPECT_EQ(LoadAfterTransfers(/*first_seconds=*/1, /*is_waiting=*/true).slow_node, 2U);
  EXPECT_EQ(LoadAfterTransfers(/*first_seconds=*/60, /*is_waiting=*/true).slow_node, 2U);
  EXPECT_EQ(LoadAfterTransfers(/*first_seconds=*/150, /*is_waiting=*/true).slow_node, 0U);
  EXPECT_EQ(LoadAfterTransfers(/*first_seconds=*/1, /*is_waiting=*/false),
            LinkLoad{.busy_share = 1});
}

TEST(LinkLoadMeter, ALongEarlierWaitDoesNotHideTheLinkThatIsSlowNow) {
  LinkLoadMeter meter;
  for (uint64_t second = 0; second <= 610; ++second) {
    meter.Sample(absl::UnixEpoch() + absl::Seconds(second), /*is_waiting=*/second != 600,
                 {{NodeId{1, 1}, {1000 * second, second < 600}},
                  {NodeId{1, 2}, {1000 * second, second > 600}}});
  }
  EXPECT_EQ(meter.Read().slow_node, 2U);
}

// The trainer reports 0.9 of its time in collectives. The daemon has seen only 0.1 in waits for
// other machines, and a new library reports 0.2 in exact averages. The rest must be waits within
// the machine.
TEST(PaceMeter, AWaitForARankOfTheSameMachineIsNoCollective) {
  PaceMeter meter;
  absl::Time now = absl::UnixEpoch();
  for (uint32_t step = 1; step <= 5; ++step) {
    meter.Follow({.ranks = {.count = 2}, .waited = step * absl::Milliseconds(100)});
    meter.Add(now += absl::Seconds(1),
              {.steps = step,
               .seconds = 1.0 * step,
               .collective_seconds = 0.9 * step,
               .consensus_seconds = 0.2 * step},
              {});
  }
  EXPECT_FLOAT_EQ(meter.Read(now, {}).collective_share, 0.3);
}

// Add takes the current findings, the main one first, and the seconds for which they have held. An
// incident is listed from 15 s on, or at once if it is a stall for which others have waited.
TEST(IncidentLog, KeepsWhatHasLastedThoughTheRunWasMostlyHealthy) {
  IncidentLog log;
  log.Add({{.kind = Bottleneck::kLink, .node = {1, 1}, .machine = "a", .is_awaited = true}}, 20);
  log.Add({{Bottleneck::kSlowTrainer, {1, 2}, "b"}, {Bottleneck::kLink, {1, 1}, "a"}}, 30);
  log.Add({{Bottleneck::kSlowTrainer, {1, 3}, "one slow step"}}, 11);
  log.Add({{Bottleneck::kNone}}, 100);
  EXPECT_EQ(log.Usual().kind, Bottleneck::kNone);
  const std::vector<Incident> listed = log.List();
  ASSERT_EQ(listed.size(), 2U);
  EXPECT_EQ(listed[0].seconds, 50);
  EXPECT_TRUE(listed[0].bottleneck.is_awaited);
  EXPECT_FALSE(listed[0].is_current);
  EXPECT_EQ(listed[1].bottleneck.machine, "b");

  for (uint64_t k = 0; k < 2 * kIncidentsKeptMax; ++k)
    log.Add({{.kind = Bottleneck::kSlowTrainer,
              .node = {2, k},
              .machine = "c",
              .is_stall = true,
              .is_awaited = true}},
            1);
  ASSERT_EQ(log.List().size(), kIncidentsListedMax);
  EXPECT_EQ(log.List()[0].bottleneck.machine, "a");
}

// A finding's figures fade after its cause is gone, so an incident that ends keeps an earlier text.
TEST(IncidentLog, KeepsTheFiguresFromBeforeTheyFaded) {
  IncidentLog log;
  for (int second = 0; second < 40; ++second)
    log.Add({{Bottleneck::kLink, {1, 1}, "a", second < 30 ? "steady" : "fading"}}, 1);
  log.Add({{Bottleneck::kNone}}, 1);
  EXPECT_EQ(log.Usual().finding, "steady");
}

TEST(CheckpointSafety, CountsOnlyTheMachinesThatAreThere) {
  std::vector<ReplicaFate> replicas = {
      {.ranks = {.stored_step = 40}}, {.ranks = {.stored_step = 60}}, {.ranks = {}}};
  EXPECT_EQ(JudgeCheckpoints(replicas).finding,
            "the checkpoint of step 60 is on 1 machine, and another has that of step 40");
  replicas[0].ranks.stored_step = 60;
  EXPECT_EQ(JudgeCheckpoints(replicas).machines, 2);
  EXPECT_EQ(JudgeCheckpoints(replicas).safe_step, 60);
  replicas[1].state = ReplicaFate::kUnreachable;
  EXPECT_EQ(JudgeCheckpoints(replicas).safe_step, 0);
}

// Machine a is at step 100. "^$" means that nothing is listed. Without --ddp ranks, a replica may
// leave at any time, and is not missed while its machine has another one. With ranks, it may leave
// up to 16 steps early. A failure in the last 2 steps does not count.
TEST(LostMachineLog, ListsAMachineOnlyIfTheRunHasGoneOnWithoutIt) {
  constexpr DdpRanks kRank = {.first = 1, .count = 1};
  const std::vector<std::pair<ReplicaFate, std::string>> rows = {
      {{.node = {1, 2},
        .machine = "b",
        .ranks = {},
        .step = 40,
        .state = ReplicaFate::kUnreachable},
       "^lost b after step 40: it died"},
      {{.node = {1, 2}, .machine = "b", .ranks = {}, .step = 40, .state = ReplicaFate::kFailed},
       "failed"},
      {{.node = {1, 2}, .machine = "b", .ranks = kRank, .step = 40, .state = ReplicaFate::kLeft},
       "rank 1.*ended early$"},
      {{.node = {1, 1}, .machine = "a", .ranks = kRank, .step = 40, .state = ReplicaFate::kFailed},
       "rank 1.*failed"},
      {{.node = {1, 2},
        .machine = "b",
        .ranks = {.first = 1, .count = 1, .have_timed_out = true},
        .step = 40},
       "hung"},
      {{.node = {1, 1}, .machine = "a", .ranks = {}, .step = 40, .state = ReplicaFate::kFailed},
       "^$"},
      {{.node = {1, 2}, .machine = "b", .ranks = {}, .step = 40, .state = ReplicaFate::kLeft},
       "^$"},
      {{.node = {1, 2}, .machine = "b", .ranks = kRank, .step = 95, .state = ReplicaFate::kLeft},
       "^$"},
      {{.node = {1, 2},
        .machine = "b",
        .ranks = kRank,
        .step = 99,
        .state = ReplicaFate::kUnreachable},
       "^$"}};
  for (const auto& [replica, pattern] : rows) {
    LostMachineLog log;
    log.Update(
        {{.node = {1, 1}, .machine = "a", .ranks = {.count = replica.ranks.count}, .step = 100},
         replica});
    EXPECT_THAT(log.List().empty() ? "" : log.List()[0].finding, ::testing::ContainsRegex(pattern));
  }
}

TEST(LostMachineLog, RemembersTheLastMachinesThatWereReplaced) {
  LostMachineLog log;
  for (uint64_t k = 0; k <= kLostMachinesMax; ++k) {
    const ReplicaFate first = {
        .node = {1, 1}, .machine = "a", .ranks = {.first = 0, .count = 1}, .step = 10 * k + 5};
    log.Update({first,
                {.node = {2, k},
                 .machine = "b",
                 .ranks = {.first = 1, .count = 1},
                 .step = 10 * k,
                 .state = ReplicaFate::kUnreachable}});
    EXPECT_FALSE(log.List().back().is_back);
    log.Update({first,
                {.node = {2, k + 1},
                 .machine = "b",
                 .ranks = {.first = 1, .count = 1},
                 .step = first.step}});
    EXPECT_TRUE(log.List().back().is_back);
  }
  ASSERT_EQ(log.List().size(), kLostMachinesMax);
  EXPECT_EQ(log.List().front().step, 10U);
}

TEST(SampleCounts, AreThoseOfTheFurthestMachineThatKnowsOfALoss) {
  const auto with = [](uint64_t read, uint64_t repeated, uint64_t unread) {
    return ReplicaFate{.ranks = {.samples = {read, repeated, unread}}};
  };
  EXPECT_EQ(ReportSamples({with(0, 0, 0)}).finding, "");
  EXPECT_EQ(ReportSamples({with(96, 0, 0), with(88, 4, 8), with(60, 0, 20)}).finding,
            "88 samples read, 4 of them twice, and 8 skipped");
}

}  // namespace
}  // namespace weightmesh
