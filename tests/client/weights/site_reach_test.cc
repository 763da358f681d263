// Tests the wire formats mod8 and mod4 between two sites whose data pull their weights apart. The
// decodable range (the *reach*) must grow enough to keep the sites about as close as fp32 does.
//
// These formats send only each weight's low bits, and the receiver infers the rest from its own
// weights. A *site* is a group of machines behind one slow uplink. The replicas run in this
// process. In each *round* they form a ring, which crosses between the sites at only two places,
// and average with their neighbours.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <deque>

#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client {
namespace {

constexpr size_t kSiteSize = 8;
constexpr size_t kSiteParameters = 2048;

// Returns the RMS distance between the sites' mean weights, over the last half of the rounds. In
// each round a replica takes a step that is common to its site, and a random one. `knows_sites`
// says whether the encoder knows about the sites.
double DistanceOfSites(WireFormat wire, size_t peers, bool knows_sites) {
  constexpr int kRounds = 160;
  const FragmentedModel model = MakeFragmentedModel({{kSiteParameters}}, wire);
  std::mt19937 random(5);
  const std::vector<float> start = NoiseOf(kSiteParameters, 0.3f, &random);
  const std::vector<float> pull = NoiseOf(kSiteParameters, 1e-3f, &random);
  std::deque<StreamReplica> replicas;
  std::vector<StreamReplica*> cycle;
  for (size_t k = 0; k < 2 * kSiteSize; ++k) {
    cycle.push_back(&replicas.emplace_back(&model, k, start));
    if (knows_sites) cycle.back()->site = k < kSiteSize ? 1 : 2;
  }
  double sum = 0;
  for (int round = 0; round < kRounds; ++round) {
    for (size_t k = 0; k < cycle.size(); ++k) {
      std::vector<float>& x = replicas[k].x;
      for (size_t i = 0; i < x.size(); ++i) x[i] += k < kSiteSize ? pull[i] : -pull[i];
      AddNoise(1e-3f, &random, x);
      replicas[k].Publish();
      // Shuffles the ring, but only within each site.
      std::swap(cycle[k], cycle[k - random() % (k % kSiteSize + 1)]);
    }
    for (size_t k = 0; k < cycle.size(); ++k) {
      std::vector<const StreamReplica*> sources = {cycle[(k + 1) % cycle.size()]};
      if (peers == 2) sources.push_back(cycle[(k + cycle.size() - 1) % cycle.size()]);
      cycle[k]->Apply(sources);
    }
    for (size_t i = 0; round >= kRounds / 2 && i < kSiteParameters; ++i) {
      double apart = 0;
      for (size_t k = 0; k < kSiteSize; ++k)
        apart += replicas[k].x[i] - replicas[kSiteSize + k].x[i];
      sum += std::pow(apart / kSiteSize, 2);
    }
  }
  return std::sqrt(sum / (kRounds / 2.0) / kSiteParameters);
}

TEST(SiteReach, KeepsTheSitesAboutAsNearAsFp32Does) {
  for (const size_t peers : {1, 2}) {
    const double exact = DistanceOfSites(WireFormat::kFp32, peers, /*knows_sites=*/true);
    EXPECT_LT(DistanceOfSites(WireFormat::kMod8, peers, /*knows_sites=*/true), 1.05 * exact);
    EXPECT_LT(DistanceOfSites(WireFormat::kMod4, peers, /*knows_sites=*/true), 1.3 * exact);
    EXPECT_GT(DistanceOfSites(WireFormat::kMod4, peers, /*knows_sites=*/false), 2 * exact);
  }
}

}  // namespace
}  // namespace weightmesh::client
