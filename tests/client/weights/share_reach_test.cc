// The reach of mod4 between a replica with a smaller share and the others.
#include <gtest/gtest.h>

#include <cmath>
#include <deque>

#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client::share_reach_test {
namespace {

constexpr size_t kReplicas = 8;  // the last one is slow
constexpr size_t kParameters = 2048;
constexpr uint8_t kHalvings = 4;
constexpr int kRounds = 640;

std::vector<size_t> CycleOf(int round) {
  std::mt19937 random(round);
  std::vector<size_t> cycle(round % (1 << kHalvings) == 0 ? kReplicas : kReplicas - 1);
  for (size_t k = 0; k < cycle.size(); ++k) std::swap(cycle[k] = k, cycle[random() % (k + 1)]);
  return cycle;
}

// They are both the sources and the readers of `own`.
std::vector<size_t> NeighboursIn(const std::vector<size_t>& cycle, size_t own) {
  const auto place = static_cast<size_t>(std::ranges::find(cycle, own) - cycle.begin());
  if (place == cycle.size()) return {};
  return {cycle[(place + 1) % cycle.size()], cycle[(place + cycle.size() - 1) % cycle.size()]};
}

// The root of the mean square distance between the slow replica and another one. In each round all
// take a random step, and the slow one's data pull it away by `pull_size`.
double DistanceOfSlow(WireFormat wire, float pull_size, bool tells_shares) {
  const FragmentedModel model = MakeFragmentedModel({{kParameters}}, wire);
  std::mt19937 random(5);
  const std::vector<float> start = NoiseOf(kParameters, 0.3f, &random);
  const std::vector<float> pull = NoiseOf(kParameters, 1, &random);
  std::deque<StreamReplica> replicas;
  for (size_t k = 0; k < kReplicas; ++k) replicas.emplace_back(&model, k, start);
  StreamReplica& slow = replicas.back();
  slow.halvings = tells_shares ? kHalvings : 0;
  double sum = 0;
  for (int round = 1; round <= kRounds; ++round) {
    const std::vector<size_t> cycle = CycleOf(round);
    const std::vector<size_t> next_cycle = CycleOf(round + 1);
    for (size_t i = 0; i < kParameters; ++i) slow.x[i] += pull_size * pull[i];
    for (StreamReplica& replica : replicas) {
      AddNoise(1e-3f, &random, replica.x);
      replica.Publish();
    }
    for (size_t k = 0; k < kReplicas; ++k) {
      std::vector<const StreamReplica*> sources;
      for (const size_t source : NeighboursIn(cycle, k)) sources.push_back(&replicas[source]);
      replicas[k].next_readers_halvings = 0;
      for (const size_t reader : NeighboursIn(next_cycle, k)) {
        replicas[k].next_readers_halvings |= replicas[reader].halvings;
      }
      replicas[k].Apply(sources);
    }
    for (size_t i = 0; round > kRounds / 2 && i < kParameters; ++i) {
      sum += std::pow(slow.x[i] - replicas[0].x[i], 2);
    }
  }
  return std::sqrt(sum / (kRounds / 2.0) / kParameters);
}

TEST(ShareReach, KeepsTheSlowReplicaAboutAsNearAsFp32Does) {
  for (const float pull : {0.0f, 5e-4f, 1e-2f}) {
    const double exact = DistanceOfSlow(WireFormat::kFp32, pull, /*tells_shares=*/true);
    EXPECT_LT(DistanceOfSlow(WireFormat::kMod4, pull, /*tells_shares=*/true), 1.3 * exact) << pull;
    EXPECT_GT(DistanceOfSlow(WireFormat::kMod4, pull, /*tells_shares=*/false), 2 * exact) << pull;
  }
}

}  // namespace
}  // namespace weightmesh::client::share_reach_test
