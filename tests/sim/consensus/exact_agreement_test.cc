// A consensus gives all replicas the mean of the weights with which they began it, bit for bit the
// same, for the price of an all-reduce. If the members change, they still agree.
#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "tests/sim/linked_mesh.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {
namespace {

SimOptions MeshThatAgrees(uint32_t nodes, uint32_t replicas_per_node = 1) {
  SimOptions options;
  options.nodes = nodes;
  options.replicas_per_node = replicas_per_node;
  options.segments = 18;
  options.run.replicas_min = 0;
  options.run.round_deadline = absl::Seconds(1);
  options.step_jitter = 0.3;
  options.transfer = absl::Milliseconds(10);
  options.noise = 0.1;
  options.agree_after = 3;
  return options;
}

// A simulation, and what its replicas have brought into their consensus and have sent for it.
class WatchedConsensus final : public Observer {
 public:
  explicit WatchedConsensus(const SimOptions& options) : simulator(options) {
    simulator.Watch(this);
    simulator.StartAll();
  }

  void OnStep(absl::Time /*now*/, uint32_t node, const Event& event,
              absl::Span<const Action> actions) override {
    if (const auto* meeting = std::get_if<MeetingRequested>(&event); meeting && meeting->first) {
      const SimTrainer& trainer = TrainerAt(node, meeting->attach);
      brought_[trainer.replica()] = trainer.weights();
    }
    if (const auto* ended = std::get_if<PullEnded>(&event)) {
      const auto source = sources_.extract({node, ended->request_id});
      if (source && ended->end == PullEnd::kLanded) ++segments_sent_[source.mapped()];
    }
    for (const Action& action : actions) {
      const auto* start = std::get_if<StartPull>(&action);
      if (start == nullptr || !brought_.contains(start->request.reader)) continue;
      sources_[{node, start->request.request_id}] = start->request.source;
    }
  }

  double ModelsSentMax() const {
    uint32_t most = 0;
    for (const auto& [replica, segments] : segments_sent_) most = std::max(most, segments);
    return static_cast<double>(most) / simulator.options().segments;
  }

  // Expects that the first `count` replicas end with one model.
  void ExpectOneModel(uint32_t count, double error_max) {
    ASSERT_TRUE(simulator.RunToEnd(absl::Hours(1)));
    EXPECT_EQ(simulator.Audit(), "");
    for (uint32_t k = 0; k < count; ++k) {
      const SimTrainer& trainer = simulator.trainer(k);
      ASSERT_TRUE(trainer.has_agreed()) << "replica " << k;
      for (size_t i = 0; i < trainer.weights().size(); ++i) {
        ASSERT_NEAR(trainer.weights()[i], simulator.trainer(0).weights()[i], error_max);
      }
    }
  }
  void ExpectExactMean() {
    ExpectOneModel(simulator.trainers(), /*error_max=*/0);
    for (uint32_t i = 0; i < simulator.options().segments; ++i) {
      double sum = 0;
      for (const auto& [replica, weights] : brought_) sum += weights[i];
      ASSERT_NEAR(simulator.trainer(0).weights()[i], sum / simulator.trainers(), 1e-14);
    }
    EXPECT_GE(ModelsSentMax(), 1);
    EXPECT_LE(ModelsSentMax(), 2.2);
  }

  Simulator simulator;

 private:
  const SimTrainer& TrainerAt(uint32_t node, AttachId attach) {
    uint32_t k = node * simulator.options().replicas_per_node;
    while (simulator.trainer(k).attach() != attach) ++k;
    return simulator.trainer(k);
  }

  std::map<ReplicaId, std::vector<double>> brought_;
  std::map<std::pair<uint32_t, RequestId>, ReplicaId> sources_;  // of the open pulls
  std::map<ReplicaId, uint32_t> segments_sent_;
};

void SetSimMode(Mode mode, SimOptions* options) {
  options->run.mode = mode;
  options->run.staleness_rounds_max = mode == Mode::kAsync ? 8 : 0;
}

TEST(ExactAgreementSim, TakesTwiceLog2Rounds) {
  struct Case {
    uint32_t nodes, replicas_per_node, rounds;
  };
  for (const Case& one :
       {Case{2, 1, 2}, {1, 3, 4}, {8, 1, 6}, {12, 1, 8}, {7, 5, 12}, {16, 4, 12}}) {
    for (uint32_t peers : {1, 2}) {
      SCOPED_TRACE(testing::Message() << one.nodes << " nodes, " << peers << " peers");
      SimOptions options = MeshThatAgrees(one.nodes, one.replicas_per_node);
      options.run.peers = peers;
      options.slots = 1 + peers;
      WatchedConsensus consensus(options);
      consensus.ExpectExactMean();
      EXPECT_EQ(consensus.simulator.trainer(0).agreement_rounds(), one.rounds);
    }
  }
}

TEST(ExactAgreementSim, WorksInEveryModeWithTrainersOfUnequalSpeed) {
  for (Mode mode : {Mode::kLockstep, Mode::kOverlap, Mode::kAsync}) {
    for (uint64_t seed = 1; seed <= 10; ++seed) {
      SCOPED_TRACE(testing::Message() << "mode " << static_cast<int>(mode) << ", seed " << seed);
      SimOptions options = MeshThatAgrees(3 + seed % 6, 1 + seed % 2);
      SetSimMode(mode, &options);
      options.seed = seed;
      options.slowness = {1, 3, 1.5};
      options.agree_after = 10;
      WatchedConsensus(options).ExpectExactMean();
    }
  }
}

TEST(ExactAgreementSim, WaitsForAReplicaThatIsLate) {
  WatchedConsensus consensus(MeshThatAgrees(8));
  SimTrainer& late = consensus.simulator.trainer(5);
  ASSERT_TRUE(consensus.simulator.RunUntil([&] { return late.newest_round() == Round{3}; },
                                           absl::Seconds(30)));
  late.Stop();
  consensus.simulator.RunFor(absl::Seconds(50));
  late.Resume();
  consensus.ExpectExactMean();
  EXPECT_EQ(late.rejoins(), 0U);
}

// The last replica may also leave instead.
TEST(ExactAgreementSim, WaitsForReplicasThatTrainLonger) {
  for (uint64_t seed = 1; seed <= 12; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    SimOptions options = MeshThatAgrees(6);
    options.seed = seed;
    options.agree_after = 0;
    WatchedConsensus consensus(options);
    Simulator& simulator = consensus.simulator;
    const bool leaves = seed % 4 == 0;
    for (uint32_t k = 0; k < 6; ++k) {
      const uint64_t steps = k < 4 ? 3 : 3 + (k - 3) * seed;
      SimTrainer& trainer = simulator.trainer(k);
      ASSERT_TRUE(simulator.RunUntil([&] { return trainer.steps() >= steps; }, absl::Seconds(30)));
      k == 5 && leaves ? trainer.Finish() : trainer.Agree(options.epsilon, absl::Minutes(1));
    }
    leaves ? consensus.ExpectOneModel(5, 2e-6) : consensus.ExpectExactMean();
    EXPECT_GT(simulator.ledger().ArrivedShare(4, 6), 0.95);
  }
}

TEST(ExactAgreementSim, RepeatsAPullThatFails) {
  const std::map<std::string, Fault SimFaults::*> faults = {{"fail", &SimFaults::fail},
                                                            {"no room", &SimFaults::no_room},
                                                            {"corrupt", &SimFaults::corrupt},
                                                            {"tear", &SimFaults::tear},
                                                            {"stop", &SimFaults::stop}};
  for (const auto& [name, fault] : faults) {
    // The tree has 2 × 5 × 18 pulls, after those of three rounds.
    for (uint64_t nth = 3 * 6 * 18 + 1; nth <= 3 * 6 * 18 + 180; nth += 13) {
      SimOptions options = MeshThatAgrees(6);
      options.seed = nth;
      options.follows_progress = nth % 2 == 0;
      (options.faults.*fault).nth = nth;
      SCOPED_TRACE(testing::Message() << name << " in pull " << nth);
      WatchedConsensus(options).ExpectExactMean();
    }
  }
}

TEST(ExactAgreementSim, SurvivesLostCallsAndManyCorruptSegments) {
  for (uint64_t seed = 1; seed <= 12; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    SimOptions options = MeshThatAgrees(6);
    options.seed = seed;
    if (seed % 3 == 0) options.control_loss = 0.1;
    if (seed % 3 != 0) options.faults.corrupt.rate = seed % 3 == 1 ? 0.02 : 0.3;
    // Lost calls may get a daemon held for dead, and repeats have a limit.
    WatchedConsensus(options).ExpectOneModel(6, seed % 3 == 1 ? 0 : 2e-6);
  }
}

TEST(ExactAgreementSim, WaitsForTransfersBetweenOthersHoweverLong) {
  SimOptions options = OptionsOf({.replicas = 8, .model_bytes = 8e6});
  options.agree_after = 1;
  options.links[3].bytes_a_second = 2e5;
  WatchedConsensus(options).ExpectExactMean();
}

TEST(ExactAgreementSim, ABarrierMovesNoData) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    SimOptions options = MeshThatAgrees(3 + seed % 4, 1 + seed % 2);
    options.seed = seed;
    options.way = ConsensusWay::kBarrier;
    WatchedConsensus consensus(options);
    consensus.simulator.Disorder(absl::Milliseconds(30), /*duplicate=*/0.1);
    consensus.ExpectOneModel(consensus.simulator.trainers(), /*error_max=*/10);
    EXPECT_EQ(consensus.ModelsSentMax(), 0);
    EXPECT_EQ(consensus.simulator.trainer(0).agreement_rounds(), 1U);
  }
}

TEST(ExactAgreementSim, AllGossipIfOneTrainerIsOld) {
  for (double slowness : {0.2, 5.0}) {
    SimOptions options = MeshThatAgrees(6);
    options.run.mode = Mode::kOverlap;
    options.gossiping_trainers = 1;
    options.slowness = {slowness};
    WatchedConsensus consensus(options);
    consensus.ExpectOneModel(6, 2e-6);
    EXPECT_GT(consensus.ModelsSentMax(), 2.2);
  }
}

TEST(ExactAgreementSim, AReplicaMayDieOrHangInAnyRound) {
  enum Trouble : uint8_t { kTrainerDies, kNodeDies, kTrainerHangs, kTrainerHangsLong };
  for (uint64_t round = 3; round <= 9; ++round) {
    for (Trouble trouble : {kTrainerDies, kNodeDies, kTrainerHangs, kTrainerHangsLong}) {
      if (trouble == kTrainerHangsLong && round % 4 != 1) continue;  // it is slow to simulate
      SCOPED_TRACE(testing::Message() << "round " << round << ", trouble " << int{trouble});
      WatchedConsensus consensus(MeshThatAgrees(6));
      Simulator& simulator = consensus.simulator;
      SimTrainer& victim = simulator.trainer(5);
      ASSERT_TRUE(simulator.RunUntil([&] { return victim.newest_round() >= Round{round}; },
                                     absl::Seconds(30)));
      if (trouble == kTrainerDies) victim.Kill();
      if (trouble == kNodeDies) simulator.node(5).Kill();
      if (trouble >= kTrainerHangs) {
        victim.Stop();
        simulator.RunFor(absl::Seconds(trouble == kTrainerHangs ? 5 : 20));
        victim.Resume();
      }
      trouble == kTrainerHangs ? consensus.ExpectExactMean() : consensus.ExpectOneModel(5, 2e-6);
    }
  }
}

}  // namespace
}  // namespace weightmesh::sim
