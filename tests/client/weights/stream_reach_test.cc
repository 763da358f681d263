// Tests how the wire formats mod8 and mod4 adapt their *reach*, the distance within which a peer
// can decode a weight from its low bits (cuda/arithmetic/modulo_wire.h). The replicas' weights
// follow random walks.
//
// The replicas run in this process, and average with random peers in each *round*. A larger reach
// means a coarser quantization step (*unit*), and weights that are out of reach are not averaged.
// Most tests compare the replicas' spread with that of the same run in fp32.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <deque>

#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client {
namespace {

constexpr float kStep = 1e-3f;
constexpr double kOutOfReachMax = 0.02;  // the tolerated fraction of the weights

// Six replicas. Equal seeds give equal steps and peers with every wire.
class WalkingMesh {
 public:
  explicit WalkingMesh(WireFormat wire, const StreamShape& shape = {{6200, 64, 2100, 10}})
      : model_(MakeFragmentedModel(shape, wire)) {
    const std::vector<float> start = NoiseOf(model_.parameters, 0.3f, &random_);
    for (uint64_t id = 0; id < 6; ++id) replicas_.emplace_back(&model_, id, start);
  }

  StreamReplica& operator[](size_t k) { return replicas_[k]; }

  void Walk(float size = kStep) {
    for (StreamReplica& replica : replicas_) AddNoise(size, &random_, replica.x);
  }

  // Each replica moves one row of 64 parameters, or none.
  void WalkSparsely() {
    for (StreamReplica& replica : replicas_) {
      const size_t row = random_() % (model_.parameters / 64);
      if (random_() % 2 == 0) AddNoise(kStep, &random_, std::span(replica.x).subspan(64 * row, 64));
    }
  }

  // Gives a replica these weights, and no memory of earlier rounds.
  void Restart(size_t k, const std::vector<float>& weights) {
    std::ranges::copy(weights, replicas_[k].x.begin());
    EXPECT_TRUE(replicas_[k].streamer->Restart({replicas_[k].tensors.data()}).ok());
  }
  void RestartApart() {
    for (size_t k = 0; k < replicas_.size(); ++k)
      Restart(k, NoiseOf(model_.parameters, 0.3f, &random_));
  }

  // One round: each replica averages with the next `peers` of a random ring. Returns the fraction
  // of the weights that were out of reach.
  double Exchange(size_t peers = 2, const OuterStep& outer = kUsualOuterStep) {
    std::vector<StreamReplica*> order;
    for (StreamReplica& replica : replicas_) {
      replica.Publish();
      order.push_back(&replica);
      std::swap(order.back(), order[random_() % order.size()]);
    }
    ReachCount sum;
    for (size_t k = 0; k < order.size(); ++k) {
      std::vector<const StreamReplica*> sources;
      for (size_t nth = 1; nth <= peers; ++nth) sources.push_back(order[(k + nth) % order.size()]);
      const ReachCount reach = order[k]->Apply(sources, outer);
      sum.parameters += reach.parameters;
      sum.out_of_reach += reach.out_of_reach;
    }
    return peers == 0 ? 0
                      : static_cast<double>(sum.out_of_reach) / static_cast<double>(sum.parameters);
  }

  // Returns the mean share out of reach.
  double Train(int rounds, size_t peers = 2, const OuterStep& outer = kUsualOuterStep) {
    double share = 0;
    for (int round = 0; round < rounds; ++round) {
      Walk();
      share += Exchange(peers, outer) / rounds;
    }
    return share;
  }

  // The root of the mean square distance from the mean of the replicas.
  double Distance() const {
    double sum = 0;
    for (size_t i = 0; i < model_.parameters; ++i) {
      double mean = 0;
      for (const StreamReplica& replica : replicas_) mean += replica.x[i] / 6.0;
      for (const StreamReplica& replica : replicas_) sum += std::pow(replica.x[i] - mean, 2) / 6;
    }
    return std::sqrt(sum / static_cast<double>(model_.parameters));
  }

  // The RMS distance between the mean weights of two meshes.
  double DistanceOfMeans(const WalkingMesh& other) const {
    double sum = 0;
    for (size_t i = 0; i < model_.parameters; ++i) {
      double apart = 0;
      for (size_t k = 0; k < 6; ++k) apart += (replicas_[k].x[i] - other.replicas_[k].x[i]) / 6.0;
      sum += apart * apart;
    }
    return std::sqrt(sum / static_cast<double>(model_.parameters));
  }

 private:
  FragmentedModel model_;
  std::mt19937 random_{11};
  std::deque<StreamReplica> replicas_;
};

// Two meshes that get the same treatment: one uses mod8 or mod4, and the other fp32.
class StreamReachTest : public testing::TestWithParam<WireFormat> {
 protected:
  // Returns what `work` returns for the modulo wire.
  template <typename Work>
  auto Both(const Work& work) {
    work(exact_);
    return work(mesh_);
  }
  double Train(int rounds, size_t peers = 2, const OuterStep& outer = kUsualOuterStep) {
    const double share = Both([&](WalkingMesh& mesh) { return mesh.Train(rounds, peers, outer); });
    Print(rounds, share);
    return share;
  }
  void Print(int rounds, double share) const {
    std::printf(
        "%3d rounds: %.4f out of reach, %.3f times fp32's distance; the means are %.3f of it "
        "apart\n",
        rounds, share, Ratio(), mesh_.DistanceOfMeans(exact_) / exact_.Distance());
  }
  // The replicas' spread, relative to that in fp32.
  double Ratio() const { return mesh_.Distance() / exact_.Distance(); }
  // A unit of mod4 is about as large as the usual difference, so its rounding adds to the distance.
  static double RatioMax() { return GetParam() == WireFormat::kMod4 ? 1.65 : 1.05; }

  WalkingMesh mesh_{GetParam()};
  WalkingMesh exact_{WireFormat::kFp32};
};

TEST_P(StreamReachTest, FollowsARandomWalk) {
  EXPECT_LT(Train(3), kOutOfReachMax);
  EXPECT_LT(Train(60), kOutOfReachMax);
  EXPECT_LT(mesh_.DistanceOfMeans(exact_), exact_.Distance() / 2);
  EXPECT_LT(Ratio(), RatioMax());
}

TEST_P(StreamReachTest, FollowsARandomWalkWithOnePeerAndNoOuterStep) {
  EXPECT_LT(Train(60, 1, {}), kOutOfReachMax);
  EXPECT_LT(Ratio(), RatioMax());
}

TEST_P(StreamReachTest, ShrinksToTheRoundingOfFp32WhenTrainingStops) {
  Train(10);
  for (int round = 0; round < 25; ++round) EXPECT_LT(mesh_.Exchange(2, {}), kOutOfReachMax);
  EXPECT_LT(mesh_.Distance(), 1e-7);
}

TEST_P(StreamReachTest, FitsAtOnceAfterAPartition) {
  for (const int rounds : {5, 30, 200}) {
    Train(10);
    Train(rounds, /*peers=*/0);
    EXPECT_LT(Train(1), kOutOfReachMax);
    EXPECT_LT(Train(25), kOutOfReachMax);
    EXPECT_LT(Ratio(), RatioMax());
  }
}

// The reach begins far too small, and has two rounds to grow.
TEST_P(StreamReachTest, FindsReplicasThatHaveNothingInCommon) {
  for (const float step : {0.0f, kStep}) {
    Both([](WalkingMesh& mesh) { mesh.RestartApart(); });
    const double apart = mesh_.Distance();
    for (int round = 0; round < 4; ++round) {
      const double share = Both([&](WalkingMesh& mesh) {
        mesh.Walk(step);
        return mesh.Exchange(2, {});
      });
      Print(1, share);
      if (round >= 2) {
        EXPECT_LT(share, kOutOfReachMax);
      }
    }
    EXPECT_LT(mesh_.Distance(), apart / 3);
    Train(20, 2, {});
    EXPECT_LT(Ratio(), RatioMax());
  }
}

TEST_P(StreamReachTest, TakesInAJoinerThatIsStale) {
  Train(10);
  Both([](WalkingMesh& mesh) {
    const std::vector<float> stale = mesh[0].x;
    mesh.Train(30);
    mesh.Restart(5, stale);
  });
  for (int round = 0; round < 4; ++round) Train(1);
  EXPECT_LT(Train(12), kOutOfReachMax);
  EXPECT_LT(Ratio(), RatioMax());
}

TEST_P(StreamReachTest, FollowsSparseMoves) {
  const double share = Both([](WalkingMesh& mesh) {
    double sum = 0;
    for (int round = 0; round < 60; ++round) {
      mesh.WalkSparsely();
      sum += mesh.Exchange() / 60;
    }
    return sum;
  });
  Print(60, share);
  EXPECT_LT(share, kOutOfReachMax);
  // Rows that no replica has moved are rounded like the others. So the bound is relative to kStep,
  // and not to the distance in fp32.
  EXPECT_LT(mesh_.Distance(), GetParam() == WireFormat::kMod4 ? kStep / 4 : kStep / 12);
}

TEST_P(StreamReachTest, TheCoarseUnitOfALonelyReplicaDoesNotHarmAJoiner) {
  const FragmentedModel model = MakeFragmentedModel({{2000}}, GetParam());
  std::mt19937 random(3);
  StreamReplica lonely(&model, 1, NoiseOf(model.parameters, 0.3f, &random));
  for (int round = 0; round < 2000; ++round) {
    AddNoise(kStep, &random, lonely.x);
    lonely.Publish();
    lonely.Apply({});
  }
  const std::vector<float> start = lonely.x;
  StreamReplica joiner(&model, 2, start);
  for (int round = 1; round <= 4; ++round) {
    for (StreamReplica* replica : {&lonely, &joiner}) {
      AddNoise(kStep, &random, replica->x);
      replica->Publish();
    }
    lonely.Apply({&joiner});
    joiner.Apply({&lonely});
  }
  for (size_t i = 0; i < start.size(); ++i) {
    ASSERT_NEAR(joiner.x[i], start[i], 4 * kStep);
    ASSERT_NEAR(joiner.x[i], lonely.x[i], kStep);
  }
}

INSTANTIATE_TEST_SUITE_P(Wires, StreamReachTest, testing::ValuesIn(kModuloWires),
                         [](const testing::TestParamInfo<WireFormat>& wire) {
                           return wire.param == WireFormat::kMod4 ? "mod4" : "mod8";
                         });

}  // namespace
}  // namespace weightmesh::client
