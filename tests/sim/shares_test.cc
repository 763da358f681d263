// Tests gossip over unequal links in the simulator. A replica on a slow link must take part in
// fewer exchanges (a smaller *share*), without changing the replicas' mean or being starved.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. In a gossip
// *round*, each replica publishes its weights, pulls its peers' weights and averages (*mixes*)
// them. A *segment* is a slice of the model that travels as a unit. A share of 1/n has the
// `share_period` n, and `share.from` is the round of its last change, or kNoRound without one.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <set>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/sim/linked_mesh.h"
#include "tests/sim/trainers/streaming_trainer.h"

namespace weightmesh::sim::shares_test {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

constexpr absl::Duration kLimit = absl::Hours(1);
constexpr double kUsualRate = 100e6 / 8;
constexpr uint32_t kSlow = 1;

// The link of machine kSlow is `slower` times slower than the others. Tests may also set its
// `sending_part`, a factor on its sending rate alone. So (slower, sending_part) = (1, 0.1) only
// sends slowly, and (10, 10) only receives slowly.
SimOptions OneSlow(double slower, uint32_t replicas = 8, Mode mode = Mode::kLockstep,
                   double model_bytes = 2e6) {
  SimOptions options = OptionsOf({.replicas = replicas,
                                  .model_bytes = model_bytes,
                                  .mbit = 100,
                                  .round_trip = absl::Milliseconds(1),
                                  .mode = mode});
  options.links[kSlow].bytes_a_second /= slower;
  options.step = absl::Milliseconds(10);
  options.step_jitter = 0.1;
  options.noise = 1e-3;
  return options;
}

// Returns the mean time of these rounds, in seconds.
double RunRounds(Simulator* sim, uint64_t rounds) {
  const absl::Duration begun = sim->elapsed();
  const Round last{Value(sim->trainer(0).newest_round()) + rounds};
  EXPECT_TRUE(sim->RunUntil([&] { return sim->trainer(0).newest_round() >= last; }, kLimit));
  return absl::ToDoubleSeconds(sim->elapsed() - begun) / static_cast<double>(rounds);
}

// Starts the run, gives the shares 20 rounds to settle, and then measures the time of a round.
double SettledRoundSeconds(Simulator* sim) {
  sim->StartAll();
  RunRounds(sim, 20);
  return RunRounds(sim, 48);
}

// Returns a replica's state as the first machine sees it.
ReplicaSnapshot Seen(Simulator* sim, uint32_t trainer = kSlow) {
  for (const ReplicaSnapshot& replica : sim->node(0).core().Topology({}, "").replicas) {
    if (replica.info.name == sim->trainer(trainer).name()) return replica;
  }
  return {};
}

// The replicas that have less than a whole share.
std::vector<uint32_t> SlowOnes(Simulator* sim) {
  std::vector<uint32_t> slow;
  for (uint32_t k = 0; k < sim->trainers(); ++k) {
    if (Seen(sim, k).share_period > 1) slow.push_back(k);
  }
  return slow;
}

// Expects that after each round the replicas' mean is that of all updates, and that each segment of
// each replica is read at least once in 32 rounds.
void ExpectAllTrainingIsKept(const Simulator& sim) {
  EXPECT_EQ(sim.ledger().ArrivedShare(0, sim.trainers()), 1);
  for (uint32_t k = 0; k < sim.trainers(); ++k) EXPECT_EQ(sim.StatisticsOf(k).redirects, 0U);
  const uint32_t segments = sim.options().segments;
  std::vector<uint64_t> read_in(size_t{sim.trainers()} * segments);
  for (const auto& [round, record] : sim.ledger().rounds()) {
    if (record.mixes < sim.trainers()) break;
    for (uint32_t segment = 0; segment < segments; ++segment) {
      // `unmixed` is the sum of the weights that the replicas would have without any mixing.
      ASSERT_NEAR(sim.ledger().Mean(record, segment),
                  static_cast<double>(record.unmixed[segment]) / sim.trainers(), 1e-9)
          << Value(round);
    }
    for (size_t k = 0; k < read_in.size(); ++k) {
      if (record.reads[k] > 0) read_in[k] = Value(round);
      ASSERT_LT(Value(round) - read_in[k], 32U) << k;
    }
  }
  EXPECT_EQ(sim.Audit(), "");
}

TEST(Shares, ASlowLinkDoesNotSetThePaceInEitherDirection) {
  Simulator equal(OneSlow(/*slower=*/1));
  const double usual = SettledRoundSeconds(&equal);
  for (const auto& [slower, sending_part] : {std::pair(10.0, 1.0), {1, 0.1}, {10, 10}, {4, 1}}) {
    SCOPED_TRACE(absl::StrCat(slower, " ", sending_part));
    SimOptions options = OneSlow(slower);
    options.links[kSlow].sending_part = sending_part;
    Warnings warnings;
    Simulator sim(options);
    sim.Watch(&warnings);
    EXPECT_LT(SettledRoundSeconds(&sim), 1.3 * usual);
    EXPECT_THAT(SlowOnes(&sim), ElementsAre(kSlow));
    EXPECT_THAT(Seen(&sim).share_reason, HasSubstr("Mbit/s"));
    EXPECT_THAT(warnings.lines(), IsEmpty());
    ExpectAllTrainingIsKept(sim);
  }
}

TEST(Shares, AnyMinorityOfSlowLinksKeepsTheMeanAndStarvesNobody) {
  for (uint64_t seed = 1; seed <= 18; ++seed) {
    SCOPED_TRACE(seed);
    CounterRng rng(seed);
    SimOptions options =
        OneSlow(/*slower=*/1, /*replicas=*/3 + static_cast<uint32_t>(rng.Below(10)),
                Mode::kLockstep, /*model_bytes=*/1e6);
    options.seed = options.run.seed = seed;
    options.run.schedule = static_cast<ScheduleKind>(1 + seed % 3);
    options.run.round_deadline = absl::Seconds(60);  // no stragglers before the shares fall
    options.run.peers = 1 + static_cast<uint32_t>(rng.Below(3));
    std::vector<uint32_t> slow(1 + rng.Below(options.nodes / 3));
    for (uint32_t k = 0; k < slow.size(); ++k) {
      options.links[slow[k] = k + 1].bytes_a_second /= 8 + 8 * rng.Unit();
    }
    Simulator sim(options);
    sim.StartAll();
    RunRounds(&sim, 60);
    if (options.run.schedule == ScheduleKind::kHashCycle) {
      EXPECT_EQ(SlowOnes(&sim), slow);
    }
    EXPECT_THAT(SlowOnes(&sim), testing::IsSubsetOf(slow));
    ExpectAllTrainingIsKept(sim);
  }
}

// The option `equal_shares` turns shares off. The final weights must be identical in all cases in
// which no share falls, which includes a link that is only 1.5 times slower.
TEST(Shares, EqualLinksAndTheOptionGiveTheSameBits) {
  std::set<std::vector<double>> results;
  for (const auto& [slower, is_off] :
       {std::pair(1.0, true), {1, false}, {1.5, false}, {10, true}}) {
    SimOptions options = OneSlow(slower);
    options.equal_shares = is_off;
    options.rounds = 40;
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(sim.RunToEnd());
    results.insert(sim.trainer(kSlow).weights());
  }
  EXPECT_EQ(results.size(), 1U);
}

// No share may fall for a distant link, for a slow trainer, for a slow link whose transfers are
// short beside a step, or in a run of only two replicas.
TEST(Shares, OnlyASlowLinkThatCostsTimeHasASmallerShare) {
  SimOptions far = OneSlow(/*slower=*/1, /*replicas=*/6, Mode::kLockstep, /*model_bytes=*/1e5);
  far.links[kSlow].delay = absl::Milliseconds(100);
  SimOptions slow_trainer = OneSlow(/*slower=*/1, /*replicas=*/6);
  slow_trainer.slowness = {1, 100};
  SimOptions long_steps = OneSlow(/*slower=*/4, /*replicas=*/6);
  long_steps.step = absl::Seconds(20);
  long_steps.step_jitter = 0;
  for (const SimOptions& options :
       {far, slow_trainer, long_steps, OneSlow(/*slower=*/10, /*replicas=*/2)}) {
    Simulator sim(options);
    sim.StartAll();
    RunRounds(&sim, 30);
    EXPECT_THAT(SlowOnes(&sim), IsEmpty());
  }
}

TEST(Shares, LinksThatChangeTogetherKeepTheirShares) {
  Simulator sim(OneSlow(/*slower=*/1, /*replicas=*/12));
  sim.StartAll();
  for (const double slower : {1, 10, 1, 5}) {
    for (uint32_t k = 0; k < sim.nodes(); ++k) sim.network().SetRate(k, kUsualRate / slower);
    RunRounds(&sim, 25);
  }
  for (uint32_t k = 0; k < sim.nodes(); ++k)
    EXPECT_EQ(Seen(&sim, k).info.share.from, kNoRound) << k;
}

TEST(Shares, TheShareDoesNotFlapAndRecoversWithTheLink) {
  for (const auto& [slower, replicas] : {std::pair(4.0, 8U), {8, 4}, {10, 11}}) {
    SCOPED_TRACE(replicas);
    Simulator sim(OneSlow(/*slower=*/1, replicas));
    sim.StartAll();
    RunRounds(&sim, 20);
    CounterRng rng(replicas);
    std::set<Round> changes;
    for (int k = 0; k < 60; ++k) {
      sim.network().SetRate(kSlow, kUsualRate / slower * (0.8 + 0.4 * rng.Unit()));
      RunRounds(&sim, 5);
      changes.insert(Seen(&sim).info.share.from);
    }
    changes.erase(kNoRound);
    EXPECT_LE(changes.size(), 2U);
    EXPECT_THAT(SlowOnes(&sim), ElementsAre(kSlow));
    sim.network().SetRate(kSlow, kUsualRate);
    RunRounds(&sim, 250);
    EXPECT_THAT(SlowOnes(&sim), IsEmpty());
    ExpectAllTrainingIsKept(sim);
  }
}

TEST(Shares, OverlapAndAsyncFollowThem) {
  for (const Mode mode : {Mode::kOverlap, Mode::kAsync}) {
    for (const auto& [slower, sending_part] : {std::pair(10.0, 1.0), {1, 0.1}, {10, 10}}) {
      SCOPED_TRACE(absl::StrCat(ModeName(mode), " ", slower, " ", sending_part));
      SimOptions options = OneSlow(slower, /*replicas=*/6, mode);
      options.links[kSlow].sending_part = sending_part;
      options.step = absl::Milliseconds(300);
      options.step_jitter = 0.02;
      Simulator sim(options);
      sim.StartAll();
      sim.RunFor(absl::Seconds(30));
      EXPECT_THAT(SlowOnes(&sim), ElementsAre(kSlow));
      const ReplicaStatistics before = sim.StatisticsOf(kSlow);
      EXPECT_LT(RunRounds(&sim, 100), 0.5) << "a whole share takes 1.6 s";
      const ReplicaStatistics after = sim.StatisticsOf(kSlow);
      // The others must still read the slow replica, at nearly one segment in each of the 100
      // rounds.
      EXPECT_GT(after.segments_read, before.segments_read + 80);
      for (uint32_t k = 0; k < options.segments; ++k) {
        EXPECT_GT(after.segments[k].bytes_received, before.segments[k].bytes_received) << k;
      }
      EXPECT_EQ(sim.Audit(), "");
    }
  }
}

TEST(Shares, ALinkThatIsTooSlowToHelpIsNamedOnce) {
  Warnings warnings;
  Simulator sim(OneSlow(/*slower=*/80, /*replicas=*/5, Mode::kLockstep, /*model_bytes=*/0.5e6));
  sim.Watch(&warnings);
  SettledRoundSeconds(&sim);
  // The model has 18 segments, and the smallest share is one segment in each round.
  EXPECT_EQ(Seen(&sim).share_period, 18U);
  EXPECT_THAT(Seen(&sim).share_reason, HasSubstr("too slow to help"));
  EXPECT_THAT(warnings.lines(),
              ElementsAre(HasSubstr("replica 1 of run run takes part in 1 of 18")));
}

// A *site* is a group of machines that share one uplink. Each pair gives a site's number of
// machines and its uplink's Mbit/s. Each machine has 1 Gbit/s.
SimOptions SitesWithUplinks(const std::vector<std::pair<uint32_t, double>>& sizes_and_mbit) {
  uint32_t nodes = 0;
  for (const auto& [size, mbit] : sizes_and_mbit) nodes += size;
  SimOptions options = OptionsOf({.replicas = nodes, .model_bytes = 2e6, .mbit = 1000});
  for (const auto& [size, mbit] : sizes_and_mbit) {
    const std::string name = absl::StrCat("site", options.sites.size());
    options.sites.insert(options.sites.end(), size, name);
    options.uplinks[name] = {.bytes_a_second = mbit * 1e6 / 8,
                             .delay = absl::Milliseconds(2),
                             .queue_max = absl::Milliseconds(30)};
  }
  return options;
}

TEST(Shares, ADistantSiteTakesASmallerShareAndEqualSitesDoNot) {
  // Each layout comes with the replicas whose share must fall.
  const std::vector<std::pair<SimOptions, std::vector<uint32_t>>> layouts = {
      {SitesWithUplinks({{4, 20}, {4, 20}}), {}},
      {SitesWithUplinks({{5, 20}, {3, 20}, {1, 20}}), {}},
      {SitesWithUplinks({{2, 20}, {2, 20}, {2, 20}, {2, 20}}), {}},
      {SitesWithUplinks({{6, 100}, {2, 20}}), {6, 7}},
      {SitesWithUplinks({{3, 100}, {3, 100}, {2, 10}}), {6, 7}},
      {SitesWithUplinks({{4, 100}, {3, 100}, {1, 10}}), {7}}};
  for (const auto& [options, slow] : layouts) {
    SCOPED_TRACE(testing::PrintToString(options.sites));
    Simulator sim(options);
    const double seconds = SettledRoundSeconds(&sim);
    // With whole shares, the model of 2 MB would need 0.8 s or more on the slowest uplink.
    EXPECT_TRUE(slow.empty() || seconds < 0.4) << seconds;
    EXPECT_EQ(SlowOnes(&sim), slow);
    ExpectAllTrainingIsKept(sim);
  }
}

TEST(Shares, TheRestTrainOnAfterEachDeathAndTheLastTwoHaveWholeShares) {
  Simulator sim(OneSlow(/*slower=*/10, /*replicas=*/5));
  SettledRoundSeconds(&sim);
  for (const uint32_t victim : {4, 3, 2}) {
    EXPECT_THAT(SlowOnes(&sim), ElementsAre(kSlow));
    const uint64_t read = sim.StatisticsOf(kSlow).segments_read;
    sim.node(victim).Kill();
    RunRounds(&sim, 60);
    EXPECT_GE(sim.StatisticsOf(kSlow).segments_read, read + 60);
  }
  EXPECT_THAT(SlowOnes(&sim), IsEmpty());
  EXPECT_EQ(sim.Audit(), "");
}

// Counts the pulls of joiners that reach the slow machine. Here no other pull sets `oldest_round`.
class SlowDonations : public Observer {
 public:
  void OnStep(absl::Time /*now*/, uint32_t node, const Event& event,
              absl::Span<const Action> /*actions*/) override {
    const auto* asked = std::get_if<PullRequested>(&event);
    if (node == kSlow && asked != nullptr && asked->request.oldest_round != kNoRound) ++count_;
  }
  int count() const { return count_; }

 private:
  int count_ = 0;
};

// A joiner copies the weights from *donors*. Without `takes_shares` it is of an older release, so
// all must return to whole shares.
TEST(Shares, AJoinerHasFastDonorsAndAnOlderOneEndsTheShares) {
  for (const bool takes_shares : {true, false}) {
    SimOptions options = OneSlow(/*slower=*/10, /*replicas=*/5);
    options.run.replicas_min = 4;
    SlowDonations donations;
    Simulator sim(options);
    sim.Watch(&donations);
    sim.StartNodes();
    for (uint32_t k = 0; k < 4; ++k) sim.trainer(k).Start();
    RunRounds(&sim, 20);
    SimTrainer& joiner = sim.AddTrainer(4, 4, [&](TrainerOptions* trainer) {
      trainer->joins = true;
      trainer->takes_shares = takes_shares;
    });
    joiner.Start();
    ASSERT_TRUE(sim.RunUntil([&] { return joiner.steps() > 10; }, kLimit));
    EXPECT_EQ(donations.count(), 0);
    EXPECT_EQ(Seen(&sim).share_period > 1, takes_shares);
    for (const auto& [round, record] : sim.ledger().rounds()) {
      EXPECT_LE(std::ranges::max(record.reads), 1U) << Value(round);
    }
    EXPECT_EQ(sim.Audit(), "");
  }
}

// The first `holders` trainers have the initial weights, and the others copy them and pass them on.
// The slow machine sends at 2 Mbit/s, so it would need 160 s for the model.
TEST(Shares, AStartDoesNotWaitForAMachineThatSendsSlowly) {
  for (const uint32_t holders : {1, 2, 4}) {
    SimOptions options =
        OneSlow(/*slower=*/1, /*replicas=*/6, Mode::kLockstep, /*model_bytes=*/40e6);
    options.links[kSlow].sending_part = 0.02;
    options.copies_first = true;
    options.equal_trainers = holders;
    options.step = kLimit;
    Simulator sim(options);
    sim.StartAll();
    EXPECT_TRUE(RunUntilAll(&sim, absl::Seconds(40), Trains)) << holders;
    EXPECT_EQ(sim.trainer(5).weights(), sim.trainer(0).initial_weights());
  }
}

// After step 30 all replicas average their weights (a *consensus*), along a reduction tree or by
// further gossip. The model has 2 MB, and the count of bytes includes the gossip round of step 30.
TEST(Shares, AConsensusHasAllTrainingAndItsTreeMovesOneModelEachWayOverASlowLink) {
  for (const ConsensusWay way : {ConsensusWay::kTree, ConsensusWay::kGossip}) {
    SimOptions options = OneSlow(/*slower=*/10, /*replicas=*/7);
    options.agree_after = 30;
    options.way = way;
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunUntilAll(&sim, kLimit, [](const SimTrainer& one) { return one.steps() >= 29; }));
    const uint64_t sent = sim.network().bytes_from(kSlow);
    const uint64_t received = sim.network().bytes_to(kSlow);
    ASSERT_TRUE(sim.RunToEnd(kLimit));
    for (uint32_t k = 0; k < sim.trainers(); ++k) {
      EXPECT_TRUE(sim.trainer(k).has_agreed());
      for (uint32_t segment = 0; segment < options.segments; ++segment) {
        ASSERT_NEAR(sim.trainer(k).weights()[segment],
                    sim.ledger().Mean(sim.ledger().rounds().at(Round{30}), segment), 1e-5);
      }
    }
    if (way == ConsensusWay::kGossip) continue;
    EXPECT_LT(sim.network().bytes_from(kSlow) - sent, 2.4e6) << "with the last round";
    EXPECT_LT(sim.network().bytes_to(kSlow) - received, 2.4e6);
  }
}

// Each round syncs only one of ten *fragments* of the model.
TEST(Shares, EachSegmentOfEachFragmentHasItsTurn) {
  SimOptions options = OneSlow(/*slower=*/10, /*replicas=*/5);
  options.segments = 15;
  options.segment_bytes = 20'000;
  options.run.replicas_min = 5;
  options.run.fragments = 10;
  options.run.wire = WireFormat::kMod4;
  options.run.peers = 2;
  std::vector<std::unique_ptr<StreamingTrainer>> trainers(options.nodes);
  Simulator sim(options);
  sim.StartNodes();
  for (uint32_t k = 0; k < options.nodes; ++k) {
    AttachRequested request;
    request.run_id = "run";
    request.replica_name = sim.trainer(k).name();
    request.founding = {.config = options.run,
                        .schema_digest = Digest{1, 2},
                        .weights_digest = Digest{},
                        .start_round = kNoRound,
                        .parameters = 1000,
                        .segments = options.segments};
    request.segment_bytes.assign(options.segments, options.segment_bytes);
    request.start_timeout = kLimit;
    request.follows_progress = true;
    trainers[k] =
        std::make_unique<StreamingTrainer>(&sim.node(k), request, k, absl::Milliseconds(70));
  }
  while (sim.elapsed() < absl::Seconds(70)) {
    sim.RunFor(absl::Milliseconds(2));
    for (const auto& trainer : trainers) trainer->Poll(sim.elapsed());
  }
  // 70 s have room for 1000 rounds of 70 ms. Replica k begins with the weights k, so the mean is 2.
  EXPECT_GT(trainers[0]->rounds(), 750U);
  for (const double weight : trainers[kSlow]->weights()) EXPECT_NEAR(weight, 2, 0.02);
}

}  // namespace
}  // namespace weightmesh::sim::shares_test
