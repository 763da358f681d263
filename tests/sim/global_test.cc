// The protocol of a global model under faults. WEIGHTMESH_GLOBAL_SEEDS sets the number of seeds.
#include <gtest/gtest.h>

#include <cstdlib>
#include <numeric>
#include <set>

#include "tests/sim/world/global_world.h"

namespace weightmesh::client::global {
namespace {

// Ends the run with a consensus, and returns its weights.
std::vector<float> ExpectOneModel(GlobalWorld* world) {
  EXPECT_EQ(world->Meet(), world->replicas.size());
  GlobalWorld::Replica& first = world->replicas.begin()->second;
  for (auto& [id, replica] : world->replicas) {
    EXPECT_TRUE(replica.x == first.x) << id;
    EXPECT_TRUE(std::ranges::equal(replica.model.values(), first.x)) << id;
  }
  for (uint32_t k = 0; k < world->layout.count(); ++k) {
    std::set<Tag> counted;
    for (Version version = first.model.VersionOf(k); world->steps.contains({k, version.id});) {
      const Message& step = world->steps.at({k, version.id});
      for (const Tag tag : step.tags) EXPECT_TRUE(counted.insert(tag).second) << "counts twice";
      version = step.version;
    }
    EXPECT_GE(counted.size(), world->replicas.size());
  }
  return first.x;
}

void ExpectTraining(GlobalWorld* world, double share_min, double share_max) {
  const auto [low, high] = std::ranges::minmax(ExpectOneModel(world));
  EXPECT_GE((low - 1) / static_cast<double>(world->step), share_min);
  EXPECT_LE((high - 1) / static_cast<double>(world->step), share_max);
}

void Disturb(GlobalWorld* world) {
  const PeerId victim = world->Anyone();
  const auto trains = [](const auto& each) { return !each.second.is_joining; };
  switch (world->random() % 5) {
    case 0:
      if (std::ranges::count_if(world->replicas, trains) > 2) world->Kill(victim);
      break;
    case 1:
      return world->Add(/*joins=*/true);
    case 2:
      world->replicas.at(victim).hangs_until = world->now() + 15 * world->Uniform();
      break;
    case 3:
      for (auto& [id, replica] : world->replicas) replica.side = world->Uniform() < 0.4 ? 1 : 0;
      world->Announce();
      world->RunFor(15 * world->Uniform());
      for (auto& [id, replica] : world->replicas) replica.side = 0;
      return world->Announce();
    default:
      world->faults = 0.05 * world->Uniform();
  }
}

TEST(SimGlobal, ReplicasThatAgreeGetEveryStepOnceAndNeedNoRepair) {
  for (const uint32_t count : {1, 2, 5, 16}) {
    GlobalWorld world(count, count);
    world.RunFor(20);
    ExpectTraining(&world, 0.995, 1.005);
    for (auto& [id, replica] : world.replicas) {
      EXPECT_EQ(replica.protocol.context().counts.repairs, 0);
      EXPECT_LT(replica.updater.schedule().local_steps(), 3);
    }
  }
}

TEST(SimGlobal, AfterAnyFaultsAllHaveOneModelWithMostOfTheTraining) {
  const char* const given = std::getenv("WEIGHTMESH_GLOBAL_SEEDS");
  for (int seed = 0; seed < (given != nullptr ? std::stoi(given) : 20); ++seed) {
    SCOPED_TRACE(seed);
    const std::vector<uint64_t> sites[] = {{0}, {1, 2}, {0}, {1, 2, 1, 0, 3, 2}};
    GlobalWorld world(2 + seed % 7 + seed % 2 * 3, seed, 4096, sites[seed % 4]);
    for (int k = 0; k < 6; ++k) {
      world.RunFor(1 + 10 * world.Uniform());
      Disturb(&world);
    }
    world.faults = 0;
    world.RunFor(60);
    ExpectTraining(&world, 0.7, 1.05);
  }
}

TEST(SimGlobal, HundredsOfReplicasOutliveAnOwnerAndTakeAJoiner) {
  GlobalWorld world(256, 1);
  world.RunFor(1.1);
  world.Kill(world.replicas.at(1).protocol.context().roster.owners()[0]);
  world.Add(/*joins=*/true);
  world.RunFor(10);
  ExpectTraining(&world, 0.9, 1.05);
}

TEST(SimGlobal, AReplicaThatIsAlwaysLateOwnsNothingAndHoldsNobodyUp) {
  GlobalWorld world(5, 1, 1 << 15);
  world.replicas.at(1).delay = 3;
  world.RunFor(60);
  GlobalWorld::Replica& other = world.replicas.at(2);
  EXPECT_EQ(std::ranges::count(other.protocol.context().roster.owners(), 1), 0);
  EXPECT_LT(other.updater.schedule().local_steps(), 3);
  ExpectTraining(&world, 0.9, 1.05);
}

TEST(SimGlobal, ADownlinkThatCannotCarryTheStepsTakesItsTurnsAndGetsTheConsensus) {
  GlobalWorld world(5, 1, 1 << 16);
  GlobalWorld::Replica& slow = world.replicas.at(1);
  slow.downlink_rate = 1000;  // a rounded model takes a minute, and an exact segment 16 s
  world.RunFor(500);
  EXPECT_EQ(std::ranges::count(world.replicas.at(2).protocol.context().roster.owners(), 1), 0);
  for (uint32_t k = 0; k < world.layout.count(); ++k)
    EXPECT_GT(slow.model.VersionOf(k).step, world.step / 2) << k;
  // Its first updates come after the others have counted without it.
  ExpectTraining(&world, 0.8, 1.25);
}

TEST(SimGlobal, OnAFullLinkAReplicaOwnsAgainAfterAHangAndAfterASlowSpell) {
  GlobalWorld world(5, 1, 1 << 16);
  for (auto& [id, replica] : world.replicas) replica.downlink_rate = 8000;
  world.RunFor(20);
  const auto owns = [&] {
    return std::ranges::count(world.replicas.at(2).protocol.context().roster.owners(), 1) > 0;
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

TEST(SimGlobal, AShortRunWaitsForASlowLinkButNotForOneSlowOwner) {
  for (const PeerId slow_links : {1, 5}) {
    GlobalWorld world(5, 1, 1 << 16);
    world.run_steps = 100;
    for (PeerId id = 1; id <= slow_links; ++id) world.replicas.at(id).delay = 2;
    world.RunFor(3);
    GlobalWorld::Replica& last = world.replicas.at(5);
    EXPECT_EQ(last.updater.schedule().IsOverdue(last.protocol.context().roster), slow_links == 5);
  }
}

TEST(SimGlobal, ASegmentCrossesASlowUplinkOnceEachWayAndBothSitesCountByTheirSize) {
  for (const std::vector<uint64_t>& sites : {std::vector<uint64_t>{1, 2}, {1, 2, 2, 2}}) {
    GlobalWorld world(16, 1, 1 << 14, sites);
    world.uplink_delay = 1;
    world.learn = [&](PeerId id, std::vector<float>& x) {
      const auto others = static_cast<float>(sites.size() - 1);
      for (float& weight : x) weight += world.SiteOf(id) == 1 ? 1 + others / 4 : 0.75F;
    };
    world.RunFor(40);
    ExpectTraining(&world, 0.98, 1.02);
    EXPECT_LE(world.codes_between_sites, 2 * world.steps.size());
    for (auto& [id, replica] : world.replicas)
      EXPECT_EQ(replica.protocol.context().counts.late_updates, 0);
  }
}

TEST(SimGlobal, SitesGetTheGainOfAllTheirReplicas) {
  const auto gain = [](const std::vector<uint64_t>& sites) {
    GlobalWorld world(16, 1, 4096, sites);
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
  GlobalWorld world(4, 1);
  world.RunFor(10);
  EXPECT_EQ(world.Meet([&] { world.Kill(2); }), 0);
  ExpectTraining(&world, 0.95, 1.02);
}

TEST(SimGlobal, NeitherNanNorAWildUpdateEntersTheModel) {
  for (const float wild : {NAN, INFINITY, 1e9F, 100.0F}) {
    GlobalWorld world(4, 1, 4096, {0, 1});
    world.RunFor(10);
    for (float& weight : world.replicas.at(3).x) weight += wild;
    world.RunFor(10);
    ExpectTraining(&world, 0.95, 1.05);
  }
}

TEST(SimGlobal, WeightsThatAllReplicasSetStay) {
  for (const uint64_t site : {0, 1}) {
    GlobalWorld world(4, 1, 4096, {site, 2 * site});
    world.RunFor(10);
    for (auto& [id, replica] : world.replicas) {
      std::ranges::fill(replica.x, -5000);
      replica.updater.NoteSet();
    }
    world.RunFor(4);
    for (const float weight : ExpectOneModel(&world)) ASSERT_NEAR(weight, -4980, 3);
  }
}

}  // namespace
}  // namespace weightmesh::client::global
