// Tests a replica on a slow link, which takes part in only some exchanges and so drifts further
// from the others. The mod4 wire format must widen its decodable range (its *reach*) for that
// replica, and the outer step must not amplify the large correction.
//
// The replicas run in this process, without daemons. In each *round* they form a random ring, and
// each averages with its two neighbours. The slow replica takes part in 1 of 2^halvings rounds, and
// that fraction is its *share*. A replica is *distant* if it trains alone for long between rounds.
#include <gtest/gtest.h>

#include <cmath>
#include <deque>

#include "client/src/sync/outer/outer_rule.h"
#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client::share_reach_test {
namespace {

constexpr size_t kReplicas = 8;  // the last one is slow
constexpr size_t kParameters = 2048;
constexpr uint8_t kHalvings = 4;
constexpr int kRounds = 640;

// Returns the ring of one round. The slow replica is in every 16th.
std::vector<size_t> CycleOf(int round) {
  std::mt19937 random(round);
  std::vector<size_t> cycle(round % (1 << kHalvings) == 0 ? kReplicas : kReplicas - 1);
  for (size_t k = 0; k < cycle.size(); ++k) {
    cycle[k] = k;
    std::swap(cycle[k], cycle[random() % (k + 1)]);
  }
  return cycle;
}

// Returns the neighbours of `own`, which it both reads from and is read by.
std::vector<size_t> NeighboursIn(const std::vector<size_t>& cycle, size_t own) {
  const auto place = static_cast<size_t>(std::ranges::find(cycle, own) - cycle.begin());
  if (place == cycle.size()) return {};
  return {cycle[(place + 1) % cycle.size()], cycle[(place + cycle.size() - 1) % cycle.size()]};
}

// The root of the mean square distance between the slow replica and another one. In each round all
// take a random step, and the slow one's data pull it away by `pull_size`. `knows_shares` says
// whether the encoders are told which replica is slow.
double DistanceOfSlow(WireFormat wire, float pull_size, bool knows_shares) {
  const FragmentedModel model = MakeFragmentedModel({.tensors = {kParameters}}, wire);
  std::mt19937 random(5);
  const std::vector<float> start = NoiseOf(kParameters, 0.3f, &random);
  const std::vector<float> pull = NoiseOf(kParameters, 1, &random);
  std::deque<StreamReplica> replicas;
  for (size_t k = 0; k < kReplicas; ++k) replicas.emplace_back(&model, k, start);
  StreamReplica& slow = replicas.back();
  slow.halvings = knows_shares ? kHalvings : 0;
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
    const double exact = DistanceOfSlow(WireFormat::kFp32, pull, /*knows_shares=*/true);
    EXPECT_LT(DistanceOfSlow(WireFormat::kMod4, pull, /*knows_shares=*/true), 1.3 * exact) << pull;
    EXPECT_GT(DistanceOfSlow(WireFormat::kMod4, pull, /*knows_shares=*/false), 2 * exact) << pull;
  }
}

// Returns how far a replica moves in the end after one average with a peer (`source`) that is 1
// away. The average itself moves it by 0.5. The outer step's momentum multiplies that by the *gain*
// rate / (rate - lead) = 0.55 / 0.15. kHalvings makes the source distant, or else the peer that
// reads from the replica in that round.
float MoveAfterOnePull(uint8_t source_halvings, uint8_t reader_halvings) {
  const FragmentedModel model = MakeFragmentedModel(
      {.tensors = {kParameters}, .statistics = {}, .fragments = 1, .segments = 2},
      WireFormat::kFp32);
  StreamReplica own(&model, 0, std::vector<float>(kParameters, 1));
  StreamReplica source(&model, 1, std::vector<float>(kParameters, 2));
  own.streamer->SetDistantHalvings(kHalvings);
  source.halvings = source_halvings;
  source.Publish();
  for (int round = 0; round < 100; ++round) {
    own.next_readers_halvings = round == 0 ? reader_halvings : 0;
    own.Publish();
    own.Apply(std::vector<const StreamReplica*>(round == 1 ? 1 : 0, &source), kUsualOuterStep);
  }
  EXPECT_EQ(own.x.front(), own.x.back());
  return own.x.front() - 1;
}

TEST(ShareStep, AnExchangeWithADistantReplicaIsAveragedWithoutGain) {
  EXPECT_NEAR(MoveAfterOnePull(kHalvings - 1, kHalvings - 1), 0.5 * 0.55 / 0.15, 1e-4);
  EXPECT_NEAR(MoveAfterOnePull(kHalvings, /*reader_halvings=*/0), 0.5, 1e-4);
  EXPECT_NEAR(MoveAfterOnePull(/*source_halvings=*/0, kHalvings), 0.5, 1e-4);
}

// The result is the least h of 2 or more with steps · 2^h > 128. Unknown steps (0) count as 30.
TEST(ShareStep, AReplicaThatIsAloneForOver128StepsIsDistant) {
  for (const auto& [steps, halvings] :
       {std::pair{2, 7}, {4, 6}, {5, 5}, {16, 4}, {30, 3}, {0, 3}, {40, 2}, {1000, 2}}) {
    EXPECT_EQ(DistantHalvings({.has_begun = true,
                               .local_steps = static_cast<uint64_t>(steps),
                               .rate = {},
                               .momentum = {}}),
              halvings)
        << steps;
  }
}

TEST(ShareStep, ADistantReplicaIsToldOnceWhenTheOthersHaveAGain) {
  // NoteShare takes the halvings. The first three calls must not warn: the warm-up phase has no
  // gain, nor has momentum 0, and 30 · 2^2 steps are not distant.
  OuterRule rule;
  rule.NoteShare(4, {.has_begun = false, .local_steps = 30, .rate = {}, .momentum = {}});
  rule.NoteShare(4, {.has_begun = true, .local_steps = 30, .rate = 1, .momentum = 0});
  rule.NoteShare(2, {.has_begun = true, .local_steps = 30, .rate = {}, .momentum = {}});
  EXPECT_EQ(rule.TakeWarning(), nullptr);
  for (int round = 0; round < 2; ++round)
    rule.NoteShare(4, {.has_begun = true, .local_steps = 30, .rate = {}, .momentum = {}});
  EXPECT_PRED_FORMAT2(testing::IsSubstring, "takes part in 1 of 16 exchanges", rule.TakeWarning());
  EXPECT_EQ(rule.TakeWarning(), nullptr);
}

}  // namespace
}  // namespace weightmesh::client::share_reach_test
