// Tests the global model's protocol (client/src/sync/global) in virtual time: with faults, slow
// links, sites and consensuses. In most tests every replica adds 1 to each weight per step, so the
// final weights show what share of the training has reached the model. world/global_world.h has the
// simulation.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. That cycle is an
// *exchange*. A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
//
// A training step takes 0.2 s, and replica ids begin at 1. Link rates are in bytes a second, and a
// replica's `delay` adds seconds to each datagram that it sends. The replicas take the `sites` or
// `places` in turn. A *site* is a group of machines that share one slow uplink, and 0 means none.
#include <gtest/gtest.h>

#include <numeric>

#include "tests/sim/world/global_world.h"
#include "tests/testing/environment.h"

namespace weightmesh::client::global {
namespace {

// Ends the run with a consensus, and returns its weights.
std::vector<float> ExpectOneModel(GlobalWorld* world) {
  EXPECT_EQ(world->RunConsensus(), world->replicas.size());
  GlobalWorld::Replica& first = world->replicas.begin()->second;
  for (auto& [id, replica] : world->replicas) {
    EXPECT_TRUE(replica.x == first.x) << id;
    EXPECT_TRUE(std::ranges::equal(replica.model.values(), first.x)) << id;
    for (uint32_t k = 0; k < world->layout.count(); ++k)
      EXPECT_TRUE(replica.model.RecordOf(k) == first.model.RecordOf(k)) << id;
  }
  return first.x;
}

// Expects that every weight holds between these fractions of the run's steps. Weights begin at 1.
void ExpectTraining(GlobalWorld* world, double share_min, double share_max) {
  const auto [low, high] = std::ranges::minmax(ExpectOneModel(world));
  EXPECT_GE((low - 1) / static_cast<double>(world->step), share_min);
  EXPECT_LE((high - 1) / static_cast<double>(world->step), share_max);
}

TEST(SimGlobal, ReplicasThatAgreeGetEveryStepOnceAndNeedNoRepair) {
  for (const uint32_t count : {1, 2, 5, 16}) {
    GlobalWorld world(count, TestSeed() + count);
    world.RunFor(20);
    ExpectTraining(&world, 0.995, 1.005);
    for (auto& [id, replica] : world.replicas) {
      // A *repair* fetches a segment whose outer steps the replica has missed. local_steps() is the
      // measured number of steps between two updates, and the library aims at 2 on a fast link.
      EXPECT_EQ(replica.protocol.context().counts.repairs, 0);
      EXPECT_LT(replica.updater.schedule().local_steps(), 3);
    }
  }
}

// global_books_test.cc has the exact accounts. This test adds quantization and the outer optimizer.
// A step during a fault may weigh anything from 0 to 2, for the reasons that the tests there show.
// So each world may be off by its number of such steps, plus 1 %. Most must be off by much less.
TEST(SimGlobal, AfterAnyFaultsAllHaveOneModelWithMostOfTheTraining) {
  constexpr uint64_t kWorlds = 20;
  std::vector<double> errors;
  for (uint64_t seed = (TestSeed() - 1) * kWorlds; seed < TestSeed() * kWorlds; ++seed) {
    SCOPED_TRACE(seed);
    const std::vector<uint64_t> sites[] = {{0}, {1, 2}, {0}, {1, 2, 1, 0, 3, 2}};
    GlobalWorld world(/*count=*/2 + seed % 7 + seed % 2 * 3, seed, /*parameters=*/4096,
                      sites[seed % 4]);
    for (int k = 0; k < 6; ++k) {
      world.RunFor(1 + 10 * world.Uniform());
      world.Disturb();
    }
    world.faults = 0;
    world.RunFor(60);
    const auto [low, high] = std::ranges::minmax(ExpectOneModel(&world));
    const auto steps = static_cast<double>(world.step);
    const double error = std::max(steps - (low - 1), (high - 1) - steps);
    EXPECT_LE(error, static_cast<double>(world.disturbed_steps) + 0.01 * steps);
    errors.push_back(error / steps);
  }
  // About one world in a hundred is off by more than 7 %. Up to three of the twenty may be.
  std::ranges::sort(errors);
  EXPECT_LE(errors[kWorlds - 4], 0.07);
  EXPECT_LE(errors[kWorlds / 2], 0.03);
}

TEST(SimGlobal, HundredsOfReplicasOutliveAnOwnerAndTakeAJoiner) {
  // In the second world each replica owns a segment.
  for (const auto& [count, parameters] : {std::pair(256, 4096), {48, 48 * 1024}}) {
    GlobalWorld world(count, TestSeed(), parameters);
    world.RunFor(1.1);
    const std::vector<PeerId>& owners = world.replicas.at(1).protocol.context().membership.owners();
    // With so many replicas the segments have their least size, 1024 parameters.
    EXPECT_EQ(std::set(owners.begin(), owners.end()).size(), parameters / 1024);
    world.Kill(owners[0]);
    world.Add(/*joins=*/true);
    world.RunFor(10);
    ExpectTraining(&world, 0.9, 1.05);
  }
}

TEST(SimGlobal, AReplicaThatIsAlwaysLateOwnsNothingAndHoldsNobodyUp) {
  GlobalWorld world(/*count=*/5, TestSeed(), /*parameters=*/1 << 15);
  world.replicas.at(1).delay = 3;
  world.RunFor(60);
  GlobalWorld::Replica& other = world.replicas.at(2);
  EXPECT_EQ(std::ranges::count(other.protocol.context().membership.owners(), 1), 0);
  EXPECT_LT(other.updater.schedule().local_steps(), 3);
  ExpectTraining(&world, 0.9, 1.05);
}

TEST(SimGlobal, ADownlinkThatCannotCarryTheStepsTakesItsTurnsAndGetsTheConsensus) {
  GlobalWorld world(/*count=*/5, TestSeed(), /*parameters=*/1 << 16);
  GlobalWorld::Replica& slow = world.replicas.at(1);
  slow.downlink_rate = 1000;  // a quantized model takes a minute, and an exact segment 16 s
  world.RunFor(500);
  EXPECT_EQ(std::ranges::count(world.replicas.at(2).protocol.context().membership.owners(), 1), 0);
  for (uint32_t k = 0; k < world.layout.count(); ++k)
    EXPECT_GT(slow.model.VersionOf(k).step, world.step / 2) << k;
  ExpectTraining(&world, 0.93, 1.02);
}

TEST(SimGlobal, OnAFullLinkAReplicaOwnsAgainAfterAHangAndAfterASlowSpell) {
  GlobalWorld world(/*count=*/5, TestSeed(), /*parameters=*/1 << 16);
  for (auto& [id, replica] : world.replicas) replica.downlink_rate = 8000;
  world.RunFor(20);
  const auto owns = [&] {
    return std::ranges::count(world.replicas.at(2).protocol.context().membership.owners(), 1) > 0;
  };
  world.replicas.at(1).hangs_until = world.now() + 100;
  world.RunFor(400);
  EXPECT_TRUE(owns());
  world.replicas.at(1).downlink_rate = 800;
  world.RunFor(400);
  EXPECT_FALSE(owns());
  world.replicas.at(1).downlink_rate = 8000;
  world.RunFor(600);
  EXPECT_TRUE(owns());
  ExpectOneModel(&world);
}

TEST(SimGlobal, ALinkThatFallsToATenthSoonLosesItsSegmentsAndNoOtherDoes) {
  for (const uint32_t count : {3, 5}) {
    GlobalWorld world(count, TestSeed(), /*parameters=*/1 << 17, /*places=*/{0}, /*tensors=*/1,
                      /*owners=*/32);
    world.datagram_bytes = 4000;
    for (auto& [id, each] : world.replicas) each.downlink_rate = each.uplink_rate = 64000;
    world.RunFor(30);
    world.replicas.at(1).downlink_rate = world.replicas.at(1).uplink_rate = 6400;
    world.RunFor(15);  // about 15 exchanges of the others
    const std::vector<PeerId>& owners = world.replicas.at(2).protocol.context().membership.owners();
    for (auto& [id, each] : world.replicas) EXPECT_EQ(std::ranges::count(owners, id) == 0, id == 1);
  }
}

// A replica on a slow link is *left out*: it owns no segments, and nobody waits for its updates.
// Here an exchange takes 7 to 9 s, and replies wait in the owners' queues. Before the late replica
// owns again, its limit of updates in flight must grow, most updates of an exchange must be
// punctual, and it must replace the quantized copies that it has taken meanwhile. Each of the three
// takes up to three exchanges.
TEST(SimGlobal, WithManySegmentsALateStartOrASlowSpellLeavesNobodyOutForGood) {
  constexpr double kRate = 16000;
  for (const bool starts_late : {true, false}) {
    GlobalWorld world(/*count=*/5, TestSeed(), /*parameters=*/1 << 18, /*places=*/{0},
                      /*tensors=*/1, /*owners=*/256);
    world.datagram_bytes = 1000;
    for (auto& [id, each] : world.replicas) each.downlink_rate = each.uplink_rate = kRate;
    GlobalWorld::Replica& late = world.replicas.at(1);
    const Context& context = late.protocol.context();
    late.hangs_until = starts_late ? 4 : 0;
    late.downlink_rate = late.uplink_rate = starts_late ? kRate : kRate / 3;
    world.RunFor(starts_late ? 10 : 100);
    ASSERT_TRUE(context.is_left_out());
    late.downlink_rate = late.uplink_rate = kRate;
    const double end = world.now() + (starts_late ? 80 : 250);
    while (context.membership.owned_parameters() == 0 && world.now() < end) world.RunFor(1);
    world.RunFor(10);  // it must also keep its segments
    EXPECT_GT(context.membership.owned_parameters(), 0) << starts_late;
    ExpectOneModel(&world);
  }
}

// `backlog_ms` is the delay per message that an overloaded daemon reports. An owner waits that long
// for each other replica. 15 * 250 ms covers the delay of 3 s, so no update misses its exchange.
TEST(SimGlobal, OverloadedOwnersWaitForTheLastReplicas) {
  for (const uint32_t backlog_ms : {0, 250}) {
    GlobalWorld world(/*count=*/16, TestSeed(), /*parameters=*/1 << 14);
    for (auto& [id, each] : world.replicas) {
      each.backlog_ms = backlog_ms;
      world.ShowMembership(&each);
    }
    world.replicas.at(1).delay = 3;
    world.RunFor(30);
    EXPECT_EQ(world.replicas.at(1).protocol.context().counts.late_updates == 0, backlog_ms != 0);
  }
}

// The passes over the weights, which encode updates and apply outer steps, may take a twentieth of
// the training time. NoteCost reports the seconds that they took for the whole model.
TEST(SimGlobal, ThePassesKeepToTheirShareOfAStepAlthoughOneWasQuick) {
  GlobalWorld world(/*count=*/2, TestSeed());
  Schedule& schedule = world.replicas.at(1).updater.schedule();
  for (const double seconds : {0.095, 0.06, 0.095, 3.0, 0.095}) schedule.NoteCost(seconds, 4096);
  world.RunFor(1);
  // The median of 0.095 s counts. At 0.01 s in each step, that needs 10 steps between two updates.
  EXPECT_EQ(schedule.interval(), 10);
}

// To get enough exchanges, a run of 100 steps allows an update only 4 steps for its outer step to
// return. The delay of 2 s is 10 steps. IsOverdue says that the trainer must wait, which it does
// only if most owners are late, and never while it is behind the other replicas.
TEST(SimGlobal, AShortRunWaitsForASlowLinkButNotForOneSlowOwner) {
  for (const PeerId slow_links : {1, 5}) {
    GlobalWorld world(/*count=*/5, TestSeed(), /*parameters=*/1 << 16);
    world.terms.run_steps = 100;
    for (PeerId id = 1; id <= slow_links; ++id) world.replicas.at(id).delay = 2;
    world.RunFor(3);
    GlobalWorld::Replica& last = world.replicas.at(5);
    EXPECT_EQ(last.updater.schedule().IsOverdue(/*is_behind=*/false), slow_links == 5);
    EXPECT_FALSE(last.updater.schedule().IsOverdue(/*is_behind=*/true));
  }
}

TEST(SimGlobal, AReplicaKnowsOfAConsensusAtItsStepUntilItTrainsOn) {
  GlobalWorld world(/*count=*/3, TestSeed());
  world.RunFor(3);
  Protocol& caller = world.replicas.at(1).protocol;
  const Context& other = world.replicas.at(2).protocol.context();
  EXPECT_FALSE(other.is_awaited());
  // Replica 1 announces a consensus at a step that replica 2 passes 2 s later.
  caller.context().trainer.step += 10;
  caller.PauseUpdates();
  world.RunFor(1);
  EXPECT_TRUE(other.is_awaited());
  world.RunFor(2);
  EXPECT_FALSE(other.is_awaited());
}

TEST(SimGlobal, ASegmentCrossesASlowUplinkOnceEachWayAndBothSitesCountByTheirSize) {
  for (const std::vector<uint64_t>& sites : {std::vector<uint64_t>{1, 2}, {1, 2, 2, 2}}) {
    GlobalWorld world(/*count=*/16, TestSeed(), /*parameters=*/1 << 14, sites);
    world.uplink_delay = 1;
    world.learn = [&](PeerId id, std::vector<float>& x) {
      // Site 1 has one replica for every `others` of site 2. So the mean of all replicas is 1, but
      // with sites of unequal size the mean of the two sites is not.
      const auto others = static_cast<float>(sites.size() - 1);
      for (float& weight : x) weight += world.SiteOf(id) == 1 ? 1 + others / 4 : 0.75F;
    };
    world.RunFor(40);
    ExpectTraining(&world, 0.98, 1.02);
    // For each outer step, one sum of updates goes to the owner's site, and the step comes back.
    EXPECT_LE(world.codes_between_sites, 2 * world.steps.size());
    for (auto& [id, replica] : world.replicas)
      EXPECT_EQ(replica.protocol.context().counts.late_updates, 0);
  }
}

// The outer step has momentum in proportion to how much the updates disagree. The *gain* is how far
// the weights move per step, which is 1 without momentum. A site sends only the mean of its
// updates, and that must not hide their disagreement.
TEST(SimGlobal, SitesGetTheGainOfAllTheirReplicas) {
  const auto gain = [](const std::vector<uint64_t>& sites) {
    GlobalWorld world(/*count=*/16, TestSeed(), /*parameters=*/4096, sites);
    world.learn = [&](PeerId, std::vector<float>& x) {
      for (float& weight : x) weight += static_cast<float>(1 + 30 * (world.Uniform() - 0.5));
    };
    world.RunFor(20);
    const std::vector<float> x = ExpectOneModel(&world);
    return std::reduce(x.begin(), x.end()) / static_cast<double>(x.size() * world.step);
  };
  const double without = gain({0});
  EXPECT_GT(without, 3);
  EXPECT_NEAR(gain({1, 2, 3}), without, 0.1 * without);
}

TEST(SimGlobal, AConsensusFailsWithoutAMemberAndTheNextLosesNothing) {
  GlobalWorld world(/*count=*/4, TestSeed());
  world.RunFor(10);
  // Replica 2 dies just after the consensus has begun, and no replica succeeds.
  EXPECT_EQ(world.RunConsensus([&] { world.Kill(2); }), 0);
  ExpectTraining(&world, 0.95, 1.02);
}

TEST(SimGlobal, NeitherNanNorAWildUpdateEntersTheModel) {
  for (const float wild : {NAN, INFINITY, 1e9F, 100.0F}) {
    GlobalWorld world(/*count=*/4, TestSeed(), /*parameters=*/4096, /*places=*/{0, 1});
    world.RunFor(10);
    for (float& weight : world.replicas.at(3).x) weight += wild;
    world.RunFor(10);
    ExpectTraining(&world, 0.95, 1.05);
  }
}

// A segment's record keeps each tensor's *peak*, its largest relative change in one outer step. The
// steps here shrink to almost nothing, so a joiner can learn the peak only from the record.
TEST(SimGlobal, AJoinerKnowsHowFarTheWeightsHaveOnceMoved) {
  GlobalWorld world(/*count=*/2, TestSeed(), /*parameters=*/1 << 14);
  world.learn = [&](PeerId, std::vector<float>& x) {
    const double size = 0.1 * std::pow(0.9, world.step) + 1e-4;
    for (float& weight : x) weight += static_cast<float>(size * (world.Uniform() - 0.5));
  };
  world.RunFor(20);
  world.trains = false;  // so no step can tell the joiners
  world.RunFor(1);
  const std::vector<Record::Piece> before = world.replicas.at(1).model.RecordOf(0).pieces;
  ASSERT_GT(before[0].peak, 0.01);
  for (int k = 0; k < 2; ++k) world.Add(/*joins=*/true);
  world.RunFor(15);
  EXPECT_TRUE(world.replicas.at(4).model.RecordOf(0).pieces == before);
}

}  // namespace
}  // namespace weightmesh::client::global
