// Tests a replica that joins a global model over a slow link, in virtual time
// (world/global_world.h). It must start training from an 8-bit copy, become exact later, and never
// bring its quantization error into the model.
//
// With local_steps="auto", all replicas share a *global model*, which is cut into *segments*. The
// replica that *owns* a segment averages all replicas' updates of it into an *outer step*. A
// replica is *exact* once it has the global model in full precision, and may own segments only
// then.
//
// GlobalWorld takes five training steps a second. Replica ids begin at 1, and a joiner gets the
// next id. `problems` lists the warnings that each replica has given.
#include <gtest/gtest.h>

#include "tests/sim/world/global_world.h"
#include "tests/testing/environment.h"

namespace weightmesh::client::global::join_test {
namespace {

constexpr uint64_t kParameters = 1 << 15;
constexpr double kExactSeconds = 16;  // the time for the fp32 model over a joiner's link

// The weights begin with different values, so that rounding shows. Each step adds kMove to all.
struct JoinWorld : GlobalWorld {
  static constexpr float kMove = 0x1p-16F;

  explicit JoinWorld(uint32_t count, uint64_t seed = 1, std::vector<uint64_t> places = {0})
      : GlobalWorld(count, seed, kParameters, std::move(places)) {
    for (float& weight : start) weight = static_cast<float>(1 + Uniform());
    for (auto& [id, replica] : replicas) {
      std::ranges::copy(start, replica.x.begin());
      (void)replica.updater.Found(replica.weights(), 0);
    }
    learn = [](PeerId, std::vector<float>& x) {
      for (float& weight : x) weight += kMove;
    };
    // The user's bandwidth limit, in bytes a second; 0 means none. It leaves room on a joiner's
    // link, whose rate is 8192.
    terms.rate_max = 3000;
    joiners_rate = sizeof(float) * kParameters / kExactSeconds;
    RunFor(5);
  }

  // Adds a joiner, and runs until it takes its first step.
  Replica& Join() {
    Add(/*joins=*/true);
    for (auto& [id, replica] : replicas) ShowMembership(&replica);
    Replica& joiner = replicas.at(last_id);
    for (const double end = now() + 100; joiner.is_joining && now() < end;) RunFor(kTick / 2);
    return joiner;
  }
  bool IsOwner(PeerId id) {
    return std::ranges::any_of(replicas, [id](auto& each) {
      return std::ranges::count(each.second.protocol.context().membership.owners(), id) > 0;
    });
  }
  // Ends with an exact average (a *consensus*), and returns the largest difference between the
  // moves of two weights of one segment. All weights should have moved equally. A quantized copy
  // that has leaked into the model would show as about 1000 times kMove.
  float RoundingInModel() {
    EXPECT_EQ(RunConsensus(), replicas.size());
    std::vector<float> moves = replicas.begin()->second.x;
    for (auto& [id, replica] : replicas) EXPECT_TRUE(replica.x == moves) << id;
    std::ranges::transform(moves, start, moves.begin(), std::minus());
    float largest = 0;
    for (const Segment& segment : layout.segments) {
      const auto [low, high] =
          std::ranges::minmax(std::span(moves).subspan(segment.first, segment.size));
      largest = std::max(largest, high - low);
    }
    return largest;
  }

  std::vector<float> start = std::vector<float>(kParameters);
};

TEST(SimGlobalJoin, OnASlowLinkItTrainsFirstAndOwnsOnlyWhenEachSegmentHasComeOnceMore) {
  for (const uint64_t site : {0, 1}) {
    // The replicas are at no site, or alternately at two. A site sums its replicas' updates.
    JoinWorld world(3, 1, {site, 2 * site});
    const double begun = world.now();
    GlobalWorld::Replica& joiner = world.Join();
    // The 8-bit copy needs a quarter of kExactSeconds. A *brief* join trains from that copy.
    // `copies` counts the segments that were sent whole, by their bits per weight.
    EXPECT_LT(world.now() - begun, kExactSeconds / 2);
    EXPECT_TRUE(joiner.protocol.join_progress().is_brief());
    EXPECT_EQ(world.copies[32], 0);
    while (!joiner.model.quantized().empty() && world.now() < 200) {
      ASSERT_FALSE(world.IsOwner(4));
      world.RunFor(GlobalWorld::kTick / 2);
    }
    EXPECT_GT(joiner.protocol.context().counts.updates, world.layout.count());
    world.RunFor(30);
    EXPECT_TRUE(world.IsOwner(4));
    EXPECT_LT(world.RoundingInModel(), JoinWorld::kMove);
    EXPECT_EQ(world.copies[8], world.layout.count());
    EXPECT_EQ(world.copies[32], world.layout.count());
    EXPECT_EQ(joiner.protocol.context().counts.dropped_updates, 0);
    EXPECT_TRUE(world.problems.empty());
  }
}

// All links are as fast as the joiner's, unless that falls to a tenth. A replica that counts as
// slow is *left out*: nobody waits for its updates. Either way the others must keep half their
// pace.
TEST(SimGlobalJoin, ItCountsAsSlowOnlyIfItsLinkCannotCarryTheSteps) {
  for (const bool is_slow : {false, true}) {
    JoinWorld world(3);
    world.terms.rate_max = 0;
    for (auto& [id, replica] : world.replicas) replica.downlink_rate = world.joiners_rate;
    world.RunFor(10);
    GlobalWorld::Replica& joiner = world.Join();
    joiner.downlink_rate /= is_slow ? 10 : 1;
    const Context& context = joiner.protocol.context();
    const Counters& others = world.replicas.at(1).protocol.context().counts;
    const auto pace = [&] { return static_cast<double>(others.updates) / world.now(); };
    const double before = pace();
    while (!context.is_left_out() && world.now() < (is_slow ? 600 : 100)) world.RunFor(0.2);
    EXPECT_EQ(context.is_left_out(), is_slow);
    EXPECT_GT(pace(), before / 2);
  }
}

// A lone replica waits for nobody's updates, so its outer steps could fill the joiner's link. It
// must limit them by the measured `link_rate`, so that the exact model gets through.
TEST(SimGlobalJoin, ItCatchesUpWithALoneReplicaThatNoLinkHoldsBack) {
  JoinWorld world(1);
  world.terms.rate_max = 0;
  world.terms.link_rate = world.joiners_rate;
  world.RunFor(5);
  world.Join();
  world.RunFor(5 * kExactSeconds);
  EXPECT_TRUE(world.IsOwner(2));
  EXPECT_EQ(world.copies[32], world.layout.count());
}

// The exact weights and Adam's two moments take 3 * kExactSeconds. A joiner waits for them if that
// is at most 30 steps, as it is with steps of 10 s.
TEST(SimGlobalJoin, ItWaitsForTheExactStateIfThatTakesFewSteps) {
  JoinWorld world(3);
  world.terms.step_seconds = 10;
  world.RunFor(1);
  GlobalWorld::Replica& joiner = world.Join();
  EXPECT_FALSE(joiner.is_joining);
  EXPECT_FALSE(joiner.protocol.join_progress().is_brief());
  EXPECT_TRUE(joiner.model.quantized().empty());
}

TEST(SimGlobalJoin, AConsensusWaitsForTheExactValues) {
  JoinWorld world(2);
  GlobalWorld::Replica& joiner = world.Join();
  world.RunFor(2.5);
  ASSERT_FALSE(joiner.model.quantized().empty());
  // HasCompany is false as long as the replica's own model is not exact.
  EXPECT_FALSE(joiner.protocol.HasCompany());
  EXPECT_LT(world.RoundingInModel(), JoinWorld::kMove);
}

TEST(SimGlobalJoin, TheOnlyExactReplicaMayHang) {
  JoinWorld world(1);
  world.Join();
  world.replicas.at(1).hangs_until = world.now() + 30;
  world.RunFor(120);
  EXPECT_LT(world.RoundingInModel(), JoinWorld::kMove);
}

TEST(SimGlobalJoin, IfAllExactReplicasDieTheJoinersTrainOnAndSaySo) {
  JoinWorld world(1);
  world.Join();
  world.Join();
  world.Kill(1);
  world.RunFor(120);
  // The exact values are lost, so the 8-bit copy becomes the model, with its rounding error.
  EXPECT_TRUE(world.IsOwner(2) && world.IsOwner(3));
  EXPECT_TRUE(world.problems.contains({2, SyncProblem::kQuantized}) ||
              world.problems.contains({3, SyncProblem::kQuantized}));
  EXPECT_GT(world.RoundingInModel(), 100 * JoinWorld::kMove);
}

TEST(SimGlobalJoin, AfterAnyFaultsNoRoundingIsInTheModelUnlessAReplicaHasSaidSo) {
  // These seeds reach rare cases: a quantized segment on a history that is later discarded, and
  // (the last one) a slow joiner that becomes exact only in the consensus.
  std::vector<uint64_t> seeds = {215, 231, 347};
  for (uint64_t k = 0; k < FromEnvironment("WEIGHTMESH_GLOBAL_SEEDS", 10); ++k)
    seeds.push_back(TestSeed() + k);
  for (const uint64_t seed : seeds) {
    SCOPED_TRACE("WEIGHTMESH_TEST_SEED=" + std::to_string(seed));
    JoinWorld world(2 + seed % 3, seed, {seed % 2, seed % 2 * 2});
    // Messages also arrive while a trainer works on its weights.
    world.interleaves = true;
    world.Add(/*joins=*/true);
    for (int fault = 0; fault < 4; ++fault) {
      world.RunFor(1 + 8 * world.Uniform());
      world.Disturb();
    }
    // Disturb may have made the network lose, repeat and delay datagrams. This ends that.
    world.faults = 0;
    world.RunFor(90);
    const float rounding = world.RoundingInModel();
    const auto tells = [](const auto& problem) {
      return problem.second == SyncProblem::kQuantized;
    };
    EXPECT_TRUE(rounding < 10 * JoinWorld::kMove || std::ranges::any_of(world.problems, tells))
        << rounding;
  }
}

}  // namespace
}  // namespace weightmesh::client::global::join_test
