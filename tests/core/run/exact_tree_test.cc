// Tests the reduction tree of an exact mean (daemon/core/consensus/exact_tree.h) by executing its
// plan on numbers. It checks the result, the bytes that each replica sends, and what crosses
// between sites.
//
// The tree replaces an all-reduce. For each *segment* (slice of the model), partial means move up
// the tree in *rounds*, and the result is copied back down. In a round, a replica *pulls* a segment
// from one *source*. A *site* is a group of machines that share one slow uplink.
#include "daemon/core/consensus/exact_tree.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <map>
#include <numeric>
#include <utility>
#include <vector>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

struct TreeTraffic {
  size_t rounds = 0;
  size_t transfers = 0;
  double models_sent_max = 0;
  std::map<uint32_t, size_t> of_replica;                          // transfers in both directions
  std::map<std::pair<uint64_t, uint64_t>, size_t> between_sites;  // transfers, by from and to
};

// Executes the tree on random values, and expects their mean on all replicas. `sites` has each
// replica's site, and `bytes` each segment's size. A real pull may read a later copy of its
// source's weights, so this also checks that no source changes before it gets the result.
TreeTraffic FollowExactTree(const std::vector<uint64_t>& sites, const std::vector<uint64_t>& bytes,
                            const std::vector<uint32_t>& slow = {}) {
  const auto n = static_cast<uint32_t>(sites.size());
  std::vector<std::vector<TreeRound>> plans;
  plans.reserve(n);
  for (uint32_t own = 0; own < n; ++own)
    plans.push_back(PlanExactTree(sites, bytes, own, {}, slow));
  TreeTraffic traffic;
  traffic.rounds = plans[0].size();
  std::vector<uint64_t> sent(n);
  CounterRng random(n);
  for (size_t segment = 0; segment < bytes.size(); ++segment) {
    std::vector<double> values(n);
    for (double& value : values) value = random.Unit();
    const double mean = std::accumulate(values.begin(), values.end(), 0.0) / n;
    std::vector<bool> gave_part(n);
    std::vector<bool> gave_result(n);
    for (size_t k = 0; k < traffic.rounds; ++k) {
      const std::vector<double> published = values;
      for (uint32_t own = 0; own < n; ++own) {
        const TreeRound& round = plans[own].at(k);
        const uint32_t source = round.sources[segment];
        if (source == own) continue;
        EXPECT_FALSE(round.copies ? gave_result[own] : gave_part[own]);
        (round.copies ? gave_result : gave_part)[source] = true;
        values[own] += round.alpha * (published[source] - published[own]);
        if (round.copies) values[own] = published[source];
        sent[source] += bytes[segment];
        ++traffic.transfers;
        for (const uint32_t end : {source, own}) ++traffic.of_replica[end];
        if (sites[source] != sites[own]) ++traffic.between_sites[{sites[source], sites[own]}];
      }
    }
    EXPECT_NEAR(values[0], mean, 1e-14);
    EXPECT_EQ(values, std::vector<double>(n, values[0]));
  }
  const auto model = static_cast<double>(std::accumulate(bytes.begin(), bytes.end(), uint64_t{0}));
  traffic.models_sent_max =
      static_cast<double>(*std::max_element(sent.begin(), sent.end())) / model;
  return traffic;
}

// A *receiver* contributes nothing to the mean, unless all replicas are receivers.
TEST(ExactTree, ReceiversGetTheMeanOfTheOthers) {
  const std::vector<uint64_t> sites = {1, 2, 1, 1, 2, 1, 3};
  const std::vector<uint64_t> bytes(18, 1000);
  const auto n = static_cast<uint32_t>(sites.size());
  for (uint32_t bits = 0; bits < 1U << n; ++bits) {
    std::vector<uint32_t> receivers;
    std::vector<std::vector<double>> values;
    std::vector<double> given;
    for (uint32_t k = 0; k < n; ++k) {
      const bool receives = (bits >> k & 1) != 0;
      values.emplace_back(bytes.size(), 1 << k);
      if (receives) receivers.push_back(k);
      if (!receives || bits + 1 == 1U << n) given.push_back(1 << k);
    }
    std::vector<std::vector<TreeRound>> plans(n);
    for (uint32_t k = 0; k < n; ++k) plans[k] = PlanExactTree(sites, bytes, k, receivers);
    for (size_t round = 0; round < plans[0].size(); ++round) {
      const auto published = values;
      for (uint32_t k = 0; k < n; ++k) {
        const TreeRound& plan = plans[k][round];
        for (size_t i = 0; i < bytes.size(); ++i) {
          values[k][i] += plan.alpha * (published[plan.sources[i]][i] - published[k][i]);
        }
      }
    }
    const double mean = std::reduce(given.begin(), given.end()) / static_cast<double>(given.size());
    for (const std::vector<double>& model : values) {
      for (double value : model) ASSERT_NEAR(value, mean, 1e-12) << bits;
    }
  }
}

TEST(ExactTree, CostsAsMuchAsARingAllReduceForEveryNumberOfReplicas) {
  std::vector<uint32_t> counts(130);
  std::iota(counts.begin(), counts.end(), 1);
  counts.insert(counts.end(), {257, 300, 513, 1000});
  for (uint32_t n : counts) {
    SCOPED_TRACE(testing::Message() << n << " replicas");
    const size_t segments = n % 4 == 3 ? 18 + n : 18;
    const TreeTraffic traffic =
        FollowExactTree(std::vector<uint64_t>(n), std::vector<uint64_t>(segments, 1000));
    EXPECT_EQ(traffic.rounds, 2U * std::bit_width(n - 1));
    EXPECT_EQ(traffic.transfers, 2 * segments * (n - 1));
    EXPECT_LE(traffic.models_sent_max, 2.2);
  }
}

TEST(ExactTree, ASlowReplicaSendsAndReceivesOneModel) {
  for (uint32_t n = 3; n <= 9; ++n) {
    for (uint32_t bits = 1; bits < 1U << n; ++bits) {
      std::vector<uint32_t> slow;
      for (uint32_t k = 0; k < n; ++k) {
        if ((bits >> k & 1) != 0) slow.push_back(k);
      }
      const TreeTraffic traffic =
          FollowExactTree(std::vector<uint64_t>(n), std::vector<uint64_t>(5, 1000), slow);
      if (2 * slow.size() > n) continue;
      for (const uint32_t k : slow) ASSERT_EQ(traffic.of_replica.at(k), 2 * 5U) << n << " " << bits;
    }
  }
}

TEST(ExactTree, SharesSegmentsOfUnequalSize) {
  CounterRng random(1);
  std::vector<uint64_t> bytes(60);
  for (uint64_t& size : bytes) size = 1 + static_cast<uint64_t>(1e6 * random.Unit());
  for (uint32_t n : {3, 8, 21, 64}) {
    EXPECT_LE(FollowExactTree(std::vector<uint64_t>(n), bytes).models_sent_max, 2.2) << n;
  }
}

TEST(ExactTree, CrossesBetweenTwoSitesOnceInEachDirection) {
  for (const auto& [n, every] : {std::pair{16U, 2U}, {17U, 17U}, {24U, 3U}, {2U, 2U}}) {
    std::vector<uint64_t> sites(n);
    for (uint32_t k = 0; k < n; ++k) sites[k] = k % every == 0 ? 7 : 3;
    TreeTraffic traffic = FollowExactTree(sites, std::vector<uint64_t>(18, 1000));
    EXPECT_EQ((traffic.between_sites[{7, 3}]), 18U) << n;
    EXPECT_EQ((traffic.between_sites[{3, 7}]), 18U) << n;
    EXPECT_LE(traffic.models_sent_max, 2.2) << n;
  }
}

TEST(ExactTree, JoinsRandomSitesByTheFewestTransfers) {
  for (uint64_t seed = 1; seed <= 100; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    CounterRng random(seed);
    std::vector<uint64_t> sites(2 + seed % 40);
    std::map<uint64_t, int> sizes;
    for (uint64_t& site : sites) {
      ++sizes[site = static_cast<uint64_t>(7 * random.Unit() * random.Unit())];
    }
    const TreeTraffic traffic = FollowExactTree(sites, std::vector<uint64_t>(18, 1000));
    size_t crossings = 0;
    for (const auto& [way, transfers] : traffic.between_sites) crossings += transfers;
    EXPECT_EQ(crossings, (sizes.size() - 1) * 2 * 18);
    EXPECT_LE(traffic.models_sent_max, 2.2);
  }
}

}  // namespace
}  // namespace weightmesh
