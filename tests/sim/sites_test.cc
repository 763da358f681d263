// Tests gossip between sites, groups of machines behind a shared uplink, in the simulator. It
// counts the bytes that cross the uplinks, and checks that timeouts and measurements do not mistake
// the fast local site for the whole run.
//
// In a gossip *round*, each replica publishes its weights, pulls its peers' weights and averages
// (*mixes*) them. A *segment* is a slice of the model that travels as a unit. By default each step
// has one round, in which a replica pulls each segment from one peer. The daemons are told the
// names of their sites, and then bring one model into each site per round and peer.
//
// bytes_into_site(k) counts the bytes on the uplink of the site of node k. ArrivedShare(0, n) is
// the fraction of the first n trainers' pulls that have arrived.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <numeric>
#include <set>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "tests/sim/check/one_reader.h"
#include "tests/sim/linked_mesh.h"
#include "tests/sim/trainers/streaming_trainer.h"

namespace weightmesh::sim::sites_test {
namespace {

using ::testing::Contains;
using ::testing::HasSubstr;

constexpr absl::Duration kLimit = absl::Hours(1);

// Sites of `sizes` with uplinks of 20 Mbit/s, then `unnamed` machines. Each machine has 1 Gbit/s.
SimOptions SitesOf(const std::vector<uint32_t>& sizes, uint32_t unnamed = 0,
                   Mode mode = Mode::kLockstep, double model_bytes = 0.9e6) {
  const uint32_t nodes = std::accumulate(sizes.begin(), sizes.end(), unnamed);
  SimOptions options = OptionsOf({.replicas = nodes,
                                  .model_bytes = model_bytes,
                                  .mbit = 1000,
                                  .round_trip = absl::Microseconds(200),
                                  .mode = mode});
  for (size_t site = 0; site < sizes.size(); ++site) {
    const std::string name = absl::StrCat("site", site);
    options.sites.insert(options.sites.end(), sizes[site], name);
    options.uplinks[name] = {.bytes_a_second = 20e6 / 8,
                             .delay = absl::Milliseconds(5),
                             .queue_max = absl::Milliseconds(30)};
  }
  return options;
}

// Starts all daemons, and all trainers except the last machine's.
void StartAllButTheLast(Simulator* sim) {
  sim->StartNodes();
  for (uint32_t k = 0; k + 1 < sim->trainers(); ++k) sim->trainer(k).Start();
}

SimTrainer& JoinOnTheLast(Simulator* sim) {
  const uint32_t last = sim->nodes() - 1;
  SimTrainer& joiner =
      sim->AddTrainer(last, last, [](TrainerOptions* options) { options->joins = true; });
  joiner.Start();
  return joiner;
}

bool RunToStep(Simulator* sim, uint64_t step, uint32_t trainers = UINT32_MAX) {
  return RunUntilAll(
      sim, kLimit, [step](const SimTrainer& one) { return one.steps() >= step; }, trainers);
}

uint64_t ModelBytes(const Simulator& sim) {
  return sim.options().segments * sim.options().segment_bytes;
}

// The *distance* (1/n)·Σ‖xᵢ − x̄‖² of the replicas from their mean, after a round that all have
// mixed.
double DistanceAfter(const Simulator& sim, Round round) {
  double sum = 0;
  for (uint32_t segment = 0; segment < sim.options().segments; ++segment) {
    sum += sim.ledger().Spread(sim.ledger().rounds().at(round), segment);
  }
  return sum / sim.trainers();
}

// --- rounds ---

TEST(Sites, ASegmentCrossesEachUplinkOnceForEachPeer) {
  const std::vector<std::pair<std::vector<uint32_t>, uint32_t>> layouts = {
      {{4, 4}, 0}, {{5, 2, 1}, 0}, {{4}, 2}, {{3, 2}, 2}};
  uint64_t seed = 0;
  for (const auto& [sizes, unnamed] : layouts) {
    for (const uint32_t peers : {1, 2, 4}) {
      SCOPED_TRACE(absl::StrCat(absl::StrJoin(sizes, "+"), ", ", unnamed, ", peers ", peers));
      SimOptions options = SitesOf(sizes, unnamed);
      options.seed = options.run.seed = ++seed;
      options.run.peers = peers;
      options.rounds = 4;
      Simulator sim(options);
      sim.StartAll();
      ASSERT_TRUE(sim.RunToEnd());
      EXPECT_EQ(sim.Audit(), "");
      EXPECT_EQ(sim.ledger().ArrivedShare(0, sim.trainers()), 1);
      for (uint32_t node = 0; node < options.sites.size(); ++node) {
        EXPECT_EQ(sim.network().bytes_into_site(node), 4 * peers * ModelBytes(sim));
        EXPECT_EQ(sim.network().bytes_out_of_site(node), 4 * peers * ModelBytes(sim));
      }
      const auto& rounds = sim.ledger().rounds();
      EXPECT_NEAR(sim.ledger().Mean(rounds.begin()->second, 0),
                  sim.ledger().Mean(rounds.rbegin()->second, 0), 1e-12);
    }
  }
}

TEST(Sites, OverlapAndAsyncCrossOnceInARoundToo) {
  for (const Mode mode : {Mode::kOverlap, Mode::kAsync}) {
    SimOptions options = SitesOf({5, 3}, /*unnamed=*/1, mode);
    options.step = absl::Milliseconds(500);
    options.step_jitter = 0.05;
    options.rounds = 20;
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(sim.RunToEnd());
    EXPECT_EQ(sim.Audit(), "");
    EXPECT_GT(sim.ledger().ArrivedShare(0, sim.trainers()), 0.9) << ModeName(mode);
    const double models = static_cast<double>(sim.network().bytes_into_site(0)) / ModelBytes(sim);
    EXPECT_NEAR(models, 20, 2) << ModeName(mode);
  }
}

// A ring all-reduce sends 2(n - 1)/n models over the uplink. One model a round takes 0.53 of that
// time. Without the names, about half of the 8 models that a site pulls cross its uplink.
TEST(Sites, TwoSitesOfEightBeatARingAllReduceOnlyWithTheirNames) {
  for (const bool names_sites : {true, false}) {
    SimOptions options = SitesOf({8, 8}, /*unnamed=*/0, Mode::kLockstep, /*model_bytes=*/2e6);
    options.names_sites = names_sites;
    options.step = absl::Milliseconds(1);
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunToStep(&sim, 2));
    const absl::Duration begun = sim.elapsed();
    ASSERT_TRUE(RunToStep(&sim, 8));
    const double ring = 2 * 15.0 / 16 * 2e6 / (20e6 / 8);
    const double against_ring = absl::ToDoubleSeconds(sim.elapsed() - begun) / 6 / ring;
    EXPECT_TRUE(names_sites ? against_ring < 0.62 : against_ring > 2) << against_ring;
  }
}

// A round takes 16 s, and the pulls within a site end in its first second. Some replicas pull much
// less over the uplink than others, and must wait for them in the next round.
TEST(Sites, AllWaitAsLongAsTheUplinkNeeds) {
  for (const Mode mode : {Mode::kLockstep, Mode::kOverlap}) {
    SimOptions options = SitesOf({6, 3}, /*unnamed=*/0, mode, /*model_bytes=*/40e6);
    options.segments = 60;
    options.segment_bytes = 40'000'000 / 60;
    options.step = absl::Seconds(1);
    Simulator sim(options);
    sim.StartAll();
    sim.RunFor(absl::Seconds(120));
    EXPECT_EQ(sim.Audit(), "");
    EXPECT_GT(sim.ledger().ArrivedShare(0, sim.trainers()), 0.99) << ModeName(mode);
    // That is five rounds of 9 replicas with 60 segments.
    EXPECT_GT(sim.ledger().Count(Outcome::kArrived), 5U * 9 * 60) << ModeName(mode);
  }
}

TEST(Sites, PullsAroundADeadMachineStillCrossOnce) {
  Simulator sim(SitesOf({4, 3}));
  sim.StartAll();
  ASSERT_TRUE(RunToStep(&sim, 3));
  sim.node(6).Kill();
  ASSERT_TRUE(RunToStep(&sim, 30, /*trainers=*/6));
  // In rounds 8 to 28, each segment of each survivor must be read exactly once.
  EXPECT_EQ(CheckOneReader(sim.ledger(), {0, 1, 2, 3, 4, 5}, Round{8}, Round{28}), "");
  EXPECT_LE(sim.network().bytes_into_site(0), 32 * ModelBytes(sim));
  EXPECT_EQ(sim.Audit(), "");
}

TEST(Sites, EveryDaemonShowsTheBytesThatHaveCrossed) {
  SimOptions options = SitesOf({3, 2}, /*unnamed=*/1);
  options.copies_first = true;
  options.step = absl::Seconds(10);
  Simulator sim(options);
  sim.StartAll();
  sim.RunFor(absl::Seconds(28));
  SiteTraffic sum;
  for (const ReplicaSnapshot& replica : sim.node(5).core().Topology({}, "").replicas) {
    if (replica.info.site != "site0") continue;
    sum.from_own_site += replica.info.site_traffic.from_own_site;
    sum.from_other_sites += replica.info.site_traffic.from_other_sites;
    sum.to_other_sites += replica.info.site_traffic.to_other_sites;
  }
  // At the start, two of the site's three replicas copy the first one's weights. In each round the
  // three pull three models, of which one comes from outside.
  EXPECT_EQ(sum.from_own_site, (2 + 2 * 2) * ModelBytes(sim)) << "the start, and two rounds";
  EXPECT_EQ(sum.from_other_sites, sim.network().bytes_into_site(0));
  EXPECT_EQ(sum.to_other_sites, sim.network().bytes_out_of_site(0));
}

// --- schedules without sites ---

TEST(Sites, OtherSchedulesSayThatTheyIgnoreThem) {
  SimOptions options = SitesOf({2, 2});
  options.run.schedule = ScheduleKind::kDerangement;
  Warnings warnings;
  Simulator sim(options);
  sim.Watch(&warnings);
  sim.StartAll();
  ASSERT_TRUE(RunToStep(&sim, 5));
  EXPECT_EQ(warnings.lines().size(), 4U) << "once on each daemon";
  EXPECT_THAT(warnings.lines(), Contains(HasSubstr("only hash_cycle follows sites")));
  EXPECT_THAT(sim.node(0).core().Topology({}, "").replicas[0].sites_ignored_reason,
              HasSubstr("derangement"));
}

// --- distance and consensus ---

// Nothing trains, and the replicas of the first site begin with equal weights. So after some rounds
// nearly all of the distance lies between the sites. The pulls of round 8 measure the weights that
// round 7 has left.
TEST(Sites, TheEstimateOfTheDistanceCountsTheOtherSites) {
  for (const std::vector<uint32_t>& sizes : {std::vector<uint32_t>{8, 8}, {9, 5, 2}}) {
    SimOptions options = SitesOf(sizes);
    options.links.clear();
    options.uplinks.clear();
    options.segments = 100;
    options.equal_trainers = sizes[0];
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(sim.RunUntil(
        [&] {
          const auto found = sim.ledger().rounds().find(Round{8});
          return found != sim.ledger().rounds().end() && found->second.mixes == sim.trainers();
        },
        kLimit));
    sim.RunFor(absl::Milliseconds(5));
    double mean = 0;
    for (uint32_t k = 0; k < sim.trainers(); ++k) {
      mean += sim.StatisticsOf(k).consensus_distance / sim.trainers();
    }
    EXPECT_NEAR(mean / DistanceAfter(sim, Round{7}), 1, 0.25);
  }
}

// A *consensus* makes the replicas' weights agree. With `together`, all call it after step 2 and
// take the exact mean along a tree. Otherwise they call it 200 ms apart, and gossip until the
// distance is below kEpsilon. With one segment, most replicas see only their own site for many
// rounds.
TEST(Sites, AConsensusEndsOnlyWhenAllSitesAreNear) {
  constexpr double kEpsilon = 1e-6;
  for (const Mode mode : {Mode::kLockstep, Mode::kOverlap, Mode::kAsync}) {
    for (const bool together : {false, true}) {
      SCOPED_TRACE(absl::StrCat(ModeName(mode), " ", together));
      SimOptions options = SitesOf({12, 10}, /*unnamed=*/0, mode);
      options.links.clear();
      options.uplinks.clear();
      options.segments = 1;
      options.transfer = absl::Milliseconds(300);
      options.step = absl::Milliseconds(500);
      options.equal_trainers = 12;
      options.epsilon = kEpsilon;
      options.agree_after = together ? 2 : 0;
      options.way = together ? ConsensusWay::kTree : ConsensusWay::kGossip;
      Simulator sim(options);
      sim.StartAll();
      for (uint32_t k = 0; !together && k < sim.trainers(); ++k) {
        sim.RunFor(absl::Milliseconds(200));
        sim.trainer(k).Agree(kEpsilon, kLimit);
      }
      ASSERT_TRUE(sim.RunToEnd(kLimit));
      EXPECT_EQ(sim.Audit(), "");
      double mean = 0;
      double distance = 0;
      for (uint32_t k = 0; k < 22; ++k) mean += sim.trainer(k).weights()[0] / 22;
      for (uint32_t k = 0; k < 22; ++k) {
        EXPECT_TRUE(sim.trainer(k).has_agreed()) << k;
        distance += std::pow(sim.trainer(k).weights()[0] - mean, 2) / 22;
      }
      EXPECT_LE(distance, kEpsilon);
      if (mode != Mode::kLockstep) continue;
      EXPECT_NEAR(mean, sim.ledger().Mean(sim.ledger().rounds().begin()->second, 0), 1e-12)
          << "all have changed the schedule in the same round";
      EXPECT_LE(sim.trainer(0).agreement_rounds(), together ? 10U : 60U);
    }
  }
}

// In some steps of the exact mean a replica only waits, for much longer than a round deadline.
TEST(Sites, TheExactMeanWaitsForTheUplink) {
  SimOptions options = SitesOf({4, 4}, /*unnamed=*/0, Mode::kLockstep, /*model_bytes=*/20e6);
  options.segments = 20;
  options.segment_bytes = 1'000'000;
  options.agree_after = 2;
  Simulator sim(options);
  sim.StartAll();
  ASSERT_TRUE(sim.RunToEnd(kLimit));
  EXPECT_TRUE(sim.trainer(0).has_agreed());
  // The tree over 8 replicas has three levels, and the mean goes up and down again.
  EXPECT_EQ(sim.trainer(0).agreement_rounds(), 6U);
  EXPECT_LE(sim.network().bytes_into_site(0), 3.1 * ModelBytes(sim)) << "two rounds, and the mean";
}

TEST(Sites, ReplicasThatWaitForAConsensusKeepToTheSitesWhileOneTrains) {
  Simulator sim(SitesOf({4, 4}));
  sim.StartAll();
  ASSERT_TRUE(RunToStep(&sim, 2));
  for (uint32_t k = 1; k < 8; ++k) sim.trainer(k).Agree(1e-6, kLimit);
  ASSERT_TRUE(RunToStep(&sim, 30, /*trainers=*/1));
  EXPECT_LE(sim.network().bytes_into_site(0), 31 * ModelBytes(sim));
  EXPECT_EQ(sim.ledger().ArrivedShare(0, 8), 1);
}

// --- start and join ---

// All copy the initial weights of trainer 0, which the first `holders` trainers already have. The
// sites begin at nodes 0, 4 and 7, so with five holders the second site has the weights, too.
TEST(Sites, TheFirstWeightsEnterEachSiteOnce) {
  for (const uint32_t holders : {1, 5}) {
    SimOptions options = SitesOf({4, 3, 5}, /*unnamed=*/2, Mode::kLockstep, /*model_bytes=*/20e6);
    options.copies_first = true;
    options.equal_trainers = holders;
    options.step = absl::Minutes(1);
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunUntilAll(&sim, absl::Seconds(20), Trains));
    for (uint32_t k = 0; k < sim.trainers(); ++k) {
      EXPECT_EQ(sim.trainer(k).weights(), sim.trainer(0).initial_weights()) << k;
    }
    EXPECT_EQ(sim.network().bytes_into_site(0), 0U);
    EXPECT_EQ(sim.network().bytes_into_site(4), holders == 1 ? ModelBytes(sim) : 0);
    EXPECT_EQ(sim.network().bytes_into_site(7), ModelBytes(sim));
    EXPECT_EQ(sim.Audit(), "");
  }
}

TEST(Sites, TheStartSurvivesTheDeathOfAnyFounder) {
  for (uint32_t victim = 0; victim < 5; ++victim) {
    SimOptions options = SitesOf({2, 3}, /*unnamed=*/0, Mode::kLockstep, /*model_bytes=*/10e6);
    options.copies_first = true;
    options.step = absl::Minutes(10);
    Simulator sim(options);
    sim.StartAll();
    sim.RunFor(absl::Seconds(3));
    sim.node(victim).Kill();
    ASSERT_TRUE(RunUntilAll(&sim, absl::Minutes(1),
                            [](const SimTrainer& one) { return Trains(one) || one.IsDone(); }));
    for (uint32_t k = 0; k < 5; ++k) {
      if (k == victim) continue;
      EXPECT_EQ(sim.trainer(k).weights(), sim.trainer(victim == 1 ? 0 : 1).weights()) << victim;
    }
  }
}

// What the replica of the last machine has received so far.
SiteTraffic TrafficOfTheLast(Simulator* sim) {
  SimNode& node = sim->node(sim->nodes() - 1);
  return node.core().Stats("").at(0).info.site_traffic;
}

TEST(Sites, AJoinerTakesTheWeightsFromItsOwnSite) {
  SimOptions options = SitesOf({5, 3});
  options.run.replicas_min = 7;
  Simulator sim(options);
  StartAllButTheLast(&sim);
  ASSERT_TRUE(RunToStep(&sim, 5, /*trainers=*/7));
  const SimTrainer& joiner = JoinOnTheLast(&sim);
  ASSERT_TRUE(sim.RunUntil([&] { return Trains(joiner); }, kLimit));
  EXPECT_GE(TrafficOfTheLast(&sim).from_own_site, ModelBytes(sim));
  EXPECT_EQ(TrafficOfTheLast(&sim).from_other_sites, 0U);
}

TEST(Sites, AJoinerDoesNotKeepOldWeightsOfATrainerThatHangsAtItsSite) {
  SimOptions options = SitesOf({5, 2}, /*unnamed=*/0, Mode::kOverlap);
  options.run.replicas_min = 6;
  options.step = absl::Milliseconds(500);
  Simulator sim(options);
  StartAllButTheLast(&sim);
  ASSERT_TRUE(RunToStep(&sim, 5, /*trainers=*/6));
  sim.trainer(5).Stop();
  ASSERT_TRUE(RunToStep(&sim, 15, /*trainers=*/5));
  const SimTrainer& joiner = JoinOnTheLast(&sim);
  ASSERT_TRUE(sim.RunUntil([&] { return Trains(joiner); }, kLimit));
  EXPECT_GE(TrafficOfTheLast(&sim).from_other_sites, ModelBytes(sim) * 9 / 10);
}

// --- streaming ---

TEST(Sites, FragmentsCrossOnceForEachPeerAndAJoinerGetsDonorsOfItsSite) {
  SimOptions options = SitesOf({4, 3});
  options.segments = 5;
  options.segment_bytes = 20'000;
  options.run.replicas_min = 6;
  options.run.fragments = 4;
  options.run.wire = WireFormat::kMod4;
  options.run.peers = 2;
  std::vector<std::unique_ptr<StreamingTrainer>> trainers;
  Simulator sim(options);
  sim.StartNodes();
  const auto add = [&](uint32_t k, bool joins) {
    AttachRequested request;
    request.run_id = "run";
    request.replica_name = absl::StrCat("replica ", k);
    request.founding = {.config = options.run,
                        .schema_digest = Digest{1, 2},
                        .weights_digest = Digest{},
                        .start_round = kNoRound,
                        .parameters = 1000,
                        .segments = options.segments};
    request.segment_bytes.assign(options.segments, options.segment_bytes);
    request.start_timeout = kLimit;
    request.follows_progress = true;
    request.joins = joins;
    trainers.push_back(
        std::make_unique<StreamingTrainer>(&sim.node(k), request, k, absl::Milliseconds(200)));
  };
  std::set<uint64_t> donors;
  const auto run_for = [&](absl::Duration time) {
    for (const absl::Duration end = sim.elapsed() + time; sim.elapsed() < end;) {
      sim.RunFor(absl::Milliseconds(5));
      for (const auto& trainer : trainers) trainer->Poll(sim.elapsed());
      if (trainers.size() == 7 && trainers[6]->has_started())
        donors.insert(trainers[6]->page().donor);
    }
  };
  for (uint32_t k = 0; k < 6; ++k) add(k, /*joins=*/false);
  run_for(absl::Seconds(20));
  // Each round syncs one *fragment* of the model with two peers, and ModelBytes is a fragment's
  // size. Replica k begins with the weights k, so the mean of the six is 2.5.
  const double fragments = static_cast<double>(sim.network().bytes_into_site(0)) / ModelBytes(sim);
  EXPECT_NEAR(fragments, 2.0 * static_cast<double>(trainers[0]->rounds()), 2);
  for (const auto& trainer : trainers) {
    for (const double weight : trainer->weights()) EXPECT_NEAR(weight, 2.5, 0.05);
  }
  // The *donor* is the replica that the joiner should ask for its state. It changes every 5 s.
  add(6, /*joins=*/true);
  run_for(absl::Seconds(16));
  EXPECT_EQ(donors, (std::set{trainers[4]->replica().low, trainers[5]->replica().low}));
}

}  // namespace
}  // namespace weightmesh::sim::sites_test
