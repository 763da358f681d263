// Replicas that begin a consensus together reach their exact mean in ceil(log2 n) + 1 rounds. If
// anything disturbs them, they still agree.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "daemon/core/run/exact_graph.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {
namespace {

TEST(ExactGraph, GivesTheMeanForEveryNumberOfReplicas) {
  for (uint32_t n = 2; n <= 300; ++n) {
    const SegmentId segment{n % 7};
    std::vector<double> values;
    double mean = 0;
    for (uint32_t rank = 0; rank < n; ++rank) mean += values.emplace_back(std::sin(rank)) / n;
    for (uint32_t step = 0; step < ExactSteps(n); ++step) {
      const std::vector<double> published = values;
      std::vector<std::pair<uint32_t, uint32_t>> pulls, claims;
      for (uint32_t rank = 0; rank < n; ++rank) {
        const ExactPartners partners = ExactPartnersOf(n, step, segment, rank);
        values[rank] += partners.alpha * (published[partners.source] - published[rank]);
        if (partners.source != rank) pulls.emplace_back(rank, partners.source);
        for (uint32_t sink : partners.sinks) {
          if (sink != rank) claims.emplace_back(sink, rank);
        }
      }
      std::sort(claims.begin(), claims.end());
      ASSERT_EQ(pulls, claims) << n << " replicas, step " << step;
    }
    for (double value : values) ASSERT_NEAR(value, mean, 1e-15) << n << " replicas";
  }
}

SimOptions MeshThatAgrees(uint32_t nodes, uint32_t replicas_per_node = 1) {
  SimOptions options;
  options.nodes = nodes;
  options.replicas_per_node = replicas_per_node;
  options.segments = 5;
  options.run.replicas_min = 0;
  options.run.round_deadline = absl::Seconds(1);
  options.step_jitter = 0.3;
  options.transfer = absl::Milliseconds(10);
  options.noise = 0.1;
  options.agree_after = 3;
  return options;
}

// Expects that the first `count` replicas end with one model.
void ExpectOneModel(Simulator& simulator, uint32_t count) {
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(simulator.Audit(), "");
  for (uint32_t k = 0; k < count; ++k) {
    EXPECT_TRUE(simulator.trainer(k).has_agreed()) << "replica " << k;
    for (size_t i = 0; i < simulator.trainer(k).weights().size(); ++i) {
      EXPECT_NEAR(simulator.trainer(k).weights()[i], simulator.trainer(0).weights()[i], 2e-6);
    }
  }
}

TEST(ExactAgreementSim, TakesLog2RoundsAndOneMore) {
  struct Case {
    uint32_t nodes, replicas_per_node, rounds;
  };
  for (const Case& one : {Case{2, 1, 2}, {1, 3, 3}, {8, 1, 4}, {12, 1, 5}, {7, 5, 7}, {16, 4, 7}}) {
    for (uint32_t peers : {1, 2}) {
      const uint32_t replicas = one.nodes * one.replicas_per_node;
      SCOPED_TRACE(testing::Message() << replicas << " replicas, " << peers << " peers");
      SimOptions options = MeshThatAgrees(one.nodes, one.replicas_per_node);
      options.run.peers = peers;
      Simulator simulator(options);
      simulator.StartAll();
      ExpectOneModel(simulator, replicas);
      const Ledger& ledger = simulator.ledger();
      const double mean = ledger.Mean(ledger.rounds().at(Round{options.agree_after}), 0);
      for (uint32_t k = 0; k < replicas; ++k) {
        EXPECT_EQ(simulator.trainer(k).agreement_rounds(), one.rounds);
        EXPECT_NEAR(simulator.trainer(k).weights()[0], mean, 1e-15);
      }
    }
  }
}

TEST(ExactAgreementSim, WorksInOverlapIfAllAreAtOneRound) {
  SimOptions options = MeshThatAgrees(8);
  options.run.mode = Mode::kOverlap;
  options.step = absl::Milliseconds(500);
  options.step_jitter = 0.01;
  Simulator simulator(options);
  simulator.StartAll();
  ExpectOneModel(simulator, 8);
  EXPECT_EQ(simulator.trainer(0).agreement_rounds(), 4u);
}

TEST(ExactAgreementSim, FallsBackToTheScheduleAfterBadPullsOrLostCalls) {
  for (uint64_t seed = 1; seed <= 6; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    SimOptions options = MeshThatAgrees(6);
    options.seed = seed;
    (seed % 2 == 0 ? options.faults.corrupt.rate : options.control_loss) = 0.1;
    Simulator simulator(options);
    simulator.StartAll();
    ExpectOneModel(simulator, 6);
  }
}

TEST(ExactAgreementSim, AReplicaMayDieOrHangInAnyRound) {
  enum Trouble { kTrainerDies, kNodeDies, kTrainerHangs };
  for (uint64_t round = 3; round <= 7; ++round) {
    for (Trouble trouble : {kTrainerDies, kNodeDies, kTrainerHangs}) {
      SCOPED_TRACE(testing::Message() << "round " << round << ", trouble " << trouble);
      Simulator simulator(MeshThatAgrees(6));
      simulator.StartAll();
      SimTrainer& victim = simulator.trainer(5);
      ASSERT_TRUE(simulator.RunUntil([&] { return victim.newest_round() >= Round{round}; },
                                     absl::Seconds(30)));
      if (trouble == kTrainerDies) victim.Kill();
      if (trouble == kNodeDies) simulator.node(5).Kill();
      if (trouble == kTrainerHangs) {
        victim.Stop();
        simulator.RunFor(absl::Milliseconds(1500));
        victim.Resume();
      }
      ExpectOneModel(simulator, trouble == kTrainerHangs ? 6 : 5);
    }
  }
}

}  // namespace
}  // namespace weightmesh::sim
