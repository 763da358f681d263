// Several peers for each segment (RunConfig.peers), in virtual time.
#include <gtest/gtest.h>

#include <algorithm>
#include <tuple>

#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {
namespace {

SimOptions MeshWithPeers(uint32_t replicas, uint32_t peers) {
  SimOptions options;
  options.nodes = replicas;
  options.segments = 6;
  options.rounds = 30;
  options.step_jitter = 0.3;
  options.run.replicas_min = 0;
  options.run.peers = peers;
  return options;
}

class SeveralPeers : public testing::TestWithParam<std::tuple<ScheduleKind, uint32_t>> {
 protected:
  static SimOptions Mesh() {
    SimOptions options = MeshWithPeers(9, std::get<1>(GetParam()));
    options.run.schedule = std::get<0>(GetParam());
    return options;
  }
};
INSTANTIATE_TEST_SUITE_P(Schedules, SeveralPeers,
                         testing::Combine(testing::Values(ScheduleKind::kHashCycle,
                                                          ScheduleKind::kDerangement,
                                                          ScheduleKind::kExponential),
                                          testing::Values(2u, 4u)));

// With two slots and stalling readers, a snapshot is lost unless every sink has its own claim.
TEST_P(SeveralPeers, EachSnapshotIsReadOnceForEachPeerAndTheMeanStays) {
  SimOptions options = Mesh();
  options.slots = 2;
  options.segments = 1;
  options.stall_chance = 0.1;
  options.stall_max = absl::Milliseconds(200);
  Simulator simulator(options);
  simulator.StartAll();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(simulator.Audit(), "");
  const Ledger& ledger = simulator.ledger();
  ASSERT_EQ(ledger.rounds().size(), options.rounds);
  for (const auto& [round, record] : ledger.rounds()) {
    for (uint32_t reads : record.reads) ASSERT_EQ(reads, options.run.peers) << Value(round);
    EXPECT_NEAR(ledger.Mean(record, 0), record.unmixed[0] / options.nodes, 1e-14);
  }
}

TEST_P(SeveralPeers, DeathsCostNobodyADeadline) {
  SimOptions options = Mesh();
  options.rounds = 100;
  options.step = absl::Milliseconds(60);
  Simulator simulator(options);
  simulator.StartAll();
  simulator.RunFor(absl::Seconds(1));
  simulator.node(7).Kill();
  simulator.trainer(8).Kill();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(simulator.Audit(), "");
  for (uint32_t k = 0; k < 7; ++k) {
    EXPECT_LT(simulator.trainer(k).longest_exchange(), options.run.round_deadline / 2) << k;
  }
}

TEST_P(SeveralPeers, FaultsOfTheDataPlaneOnlyMixLess) {
  for (Mode mode : {Mode::kLockstep, Mode::kOverlap, Mode::kAsync}) {
    SimOptions options = Mesh();
    options.run.mode = mode;
    options.run.staleness_rounds_max = mode == Mode::kAsync ? 4 : 0;
    options.faults.delay.rate = options.faults.duplicate.rate = 0.002;
    options.faults.corrupt.rate = options.faults.tear.rate = 0.02;
    Simulator simulator(options);
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunToEnd());
    EXPECT_EQ(simulator.Audit(), "") << ModeName(mode);
    EXPECT_GT(simulator.ledger().ArrivedShare(0, options.nodes), 0.5) << ModeName(mode);
  }
}

TEST(SeveralPeersInASmallRun, GiveTheExactMeanInOneRound) {
  for (uint32_t replicas = 2; replicas <= kPeersMax + 1; ++replicas) {
    SimOptions options = MeshWithPeers(replicas, kPeersMax);
    options.rounds = 1;
    Simulator simulator(options);
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunToEnd());
    const Ledger& ledger = simulator.ledger();
    EXPECT_EQ(ledger.Count(Outcome::kArrived), replicas * (replicas - 1) * options.segments);
    EXPECT_LT(ledger.Spread(ledger.rounds().begin()->second, 0), 1e-30) << replicas;
  }
}

}  // namespace
}  // namespace weightmesh::sim
