// Checks in the simulator that models of any size train over links of any rate and latency with the
// default settings. No fixed timeout may end a transfer that still makes progress.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. In a gossip
// *round*, each replica publishes its weights, pulls its peers' weights and averages (*mixes*)
// them. A *segment* is a slice of the model that travels as a unit. In the default mode, lockstep,
// each step waits for its round. In overlap and async the pulls run during the next steps.
//
// By default a step takes 100 ms, and the round deadline is 5 s, but a wait goes on while data
// arrives. model_time() is the time in which a link carries the model once. ArrivedShare(0, n) is
// the fraction of the first n trainers' pulls that have arrived.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "tests/sim/linked_mesh.h"

namespace weightmesh::sim {
namespace {

using testing::HasSubstr;
using testing::IsEmpty;

constexpr double kEpsilon = 1e-6;

// Runs until each of the first `trainers` has published so many more rounds.
bool RunRounds(Simulator* sim, uint64_t rounds, absl::Duration limit,
               uint32_t trainers = UINT32_MAX) {
  const Round last{Value(sim->trainer(0).newest_round()) + rounds};
  return RunUntilAll(
      sim, limit, [last](const SimTrainer& one) { return one.newest_round() >= last; }, trainers);
}

// How often the trainer has mixed its rarest and its most frequent segment.
std::pair<uint64_t, uint64_t> MixesOfSegments(const Simulator& sim, uint32_t trainer) {
  std::vector<uint64_t> counts;
  for (const SegmentStatistics& segment : sim.StatisticsOf(trainer).segments) {
    counts.push_back(segment.pulls[static_cast<size_t>(Outcome::kArrived)]);
  }
  std::sort(counts.begin(), counts.end());
  return {counts.front(), counts.back()};
}

// The replicas' mean squared distance from their average, computed from their actual weights.
double TrueDistance(Simulator* sim) {
  double sum = 0;
  for (uint32_t segment = 0; segment < sim->options().segments; ++segment) {
    double mean = 0;
    for (uint32_t k = 0; k < sim->trainers(); ++k) mean += sim->trainer(k).weights()[segment];
    mean /= sim->trainers();
    for (uint32_t k = 0; k < sim->trainers(); ++k) {
      sum += std::pow(sim->trainer(k).weights()[segment] - mean, 2);
    }
  }
  return sum / sim->trainers();
}

// Runs a *consensus*, which makes the replicas' weights agree within kEpsilon. Returns how many
// trainers were told that it has succeeded.
uint32_t AgreeAll(Simulator* sim, absl::Duration timeout) {
  for (uint32_t k = 0; k < sim->trainers(); ++k) sim->trainer(k).Agree(kEpsilon, timeout);
  EXPECT_TRUE(RunUntilAll(sim, 2 * timeout, &SimTrainer::IsDone));
  uint32_t agreed = 0;
  for (uint32_t k = 0; k < sim->trainers(); ++k) agreed += sim->trainer(k).has_agreed() ? 1 : 0;
  return agreed;
}

// The daemon's report that weights fail to arrive, with the cause. Empty if all is well.
std::string ShortfallAt(Simulator* sim, uint32_t node) {
  return sim->node(node).core().Stats("").front().shortfall;
}

// Expects that the run starts, that every segment keeps mixing, that no peer is avoided, and that a
// consensus gives one model.
void ExpectTraining(const Setting& setting, SimOptions options) {
  SCOPED_TRACE(absl::StrCat(
      "seed ", options.seed, ": ", setting.replicas, " replicas, ", setting.model_bytes,
      " bytes in ", options.segments, " segments, ", setting.mbit, " Mbit/s, round trip ",
      absl::FormatDuration(setting.round_trip), ", ", ModeName(setting.mode)));
  options.copies_first = true;
  options.noise = 1e-4;
  options.step_jitter = 0.1;
  options.step = std::max(options.step, setting.model_time() / 30);
  // A generous time for one round, from which the limits below follow.
  const absl::Duration round = 2 * setting.model_time() + 8 * setting.round_trip + 2 * options.step;
  Warnings warnings;
  Simulator sim(options);
  sim.Watch(&warnings);
  sim.StartAll();
  ASSERT_TRUE(RunUntilAll(&sim, absl::Seconds(3) + 40 * setting.round_trip + 2 * round, Trains));
  ASSERT_TRUE(RunRounds(&sim, 5, 6 * round));
  EXPECT_GE(sim.ledger().ArrivedShare(0, sim.trainers()),
            setting.mode == Mode::kLockstep ? 1 : 0.8);
  for (uint32_t k = 0; k < sim.trainers(); ++k) {
    EXPECT_GE(MixesOfSegments(sim, k).first, 2U);
    // A pull is *redirected* if its source cannot serve it. That is normal only in overlap, where a
    // replica may skip a round to keep up.
    EXPECT_TRUE(setting.mode == Mode::kOverlap || sim.StatisticsOf(k).redirects == 0);
  }
  EXPECT_EQ(AgreeAll(&sim, absl::Minutes(1) + 50 * round), sim.trainers());
  EXPECT_LE(TrueDistance(&sim), kEpsilon);
  EXPECT_THAT(warnings.lines(), IsEmpty());
  EXPECT_EQ(sim.Audit(), "");
}

// WEIGHTMESH_LINK_SEEDS=1000 runs more seeds.
uint64_t LinkSeeds(uint64_t usual) {
  const char* wanted = std::getenv("WEIGHTMESH_LINK_SEEDS");  // NOLINT(concurrency-mt-unsafe)
  return wanted == nullptr ? usual : std::strtoull(wanted, nullptr, 10);
}

// A random number that is uniform on a logarithmic scale.
double Between(double low, double high, CounterRng* rng) {
  return low * std::pow(high / low, rng->Unit());
}

TEST(LinksTest, AnyModelTrainsOverAnyLink) {
  for (uint64_t seed = 1; seed <= LinkSeeds(24); ++seed) {
    CounterRng rng(seed);
    const auto between = [&rng](double low, double high) { return Between(low, high, &rng); };
    Setting setting;
    setting.replicas = static_cast<uint32_t>(between(2, 10));
    setting.model_bytes = between(1e3, 30e9);
    // The daemons' periodic messages make virtual hours slow to simulate. So a model takes at most
    // 120 s here, and the tests of the corners cover the extremes.
    setting.mbit = between(std::max(5.0, setting.model_bytes * 8e-6 / 120), 100e3);
    setting.round_trip = absl::Milliseconds(600) * std::pow(rng.Unit(), 3);
    setting.mode = static_cast<Mode>(1 + seed % 3);
    SimOptions options = OptionsOf(setting);
    options.seed = options.run.seed = seed;
    const absl::Duration queue_max = absl::Seconds(between(0.005, 1.5));
    for (SimLink& link : options.links) link.queue_max = queue_max;
    ExpectTraining(setting, options);
  }
}

// A minority is up to 12 times slower, in both directions or only in sending (`sending_part`).
TEST(LinksTest, AnyModelTrainsOverUnequalLinks) {
  for (uint64_t seed = 1; seed <= LinkSeeds(12); ++seed) {
    SCOPED_TRACE(seed);
    CounterRng rng(seed);
    Setting setting;
    setting.replicas = 4 + static_cast<uint32_t>(rng.Below(4));
    setting.model_bytes = Between(1e5, 2e7, &rng);
    setting.mbit = Between(20, 2000, &rng);
    setting.round_trip = absl::Milliseconds(100) * std::pow(rng.Unit(), 3);
    setting.mode = static_cast<Mode>(1 + seed % 3);
    SimOptions options = OptionsOf(setting);
    options.seed = options.run.seed = seed;
    options.copies_first = true;
    options.noise = 1e-4;
    options.step_jitter = 0.1;
    for (uint32_t k = 1; k <= setting.replicas / 3; ++k) {
      SimLink& link = options.links[k];
      (rng.Below(2) == 0 ? link.bytes_a_second : link.sending_part) /= Between(1, 12, &rng);
    }
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunRounds(&sim, 30, absl::Hours(1)));
    std::vector<ReplicaStatistics> before(sim.trainers());
    for (uint32_t k = 0; k < sim.trainers(); ++k) before[k] = sim.StatisticsOf(k);
    ASSERT_TRUE(RunRounds(
        &sim, 64, 64 * (4 * setting.model_time() + 8 * setting.round_trip + 2 * options.step)));
    for (uint32_t k = 0; k < sim.trainers(); ++k) {
      const ReplicaStatistics after = sim.StatisticsOf(k);
      EXPECT_GT(after.segments_read, before[k].segments_read + options.segments) << k;
      for (uint32_t i = 0; i < options.segments; ++i) {
        ASSERT_GT(after.segments[i].bytes_received, before[k].segments[i].bytes_received) << k;
      }
    }
    EXPECT_EQ(AgreeAll(&sim, absl::Hours(1)), sim.trainers());
    EXPECT_LE(TrueDistance(&sim), kEpsilon);
    EXPECT_EQ(sim.Audit(), "");
  }
}

TEST(LinksTest, TheCornersTrain) {
  for (double bytes : {1e3, 30e9}) {
    for (double mbit : {5.0, 100e3}) {
      for (int64_t ms : {0, 600}) {
        const Setting setting{.replicas = 2,
                              .model_bytes = bytes,
                              .mbit = mbit,
                              .round_trip = absl::Milliseconds(ms)};
        if (setting.model_time() < absl::Hours(1)) ExpectTraining(setting, OptionsOf(setting));
      }
    }
  }
}

// 30 GB take 13 hours at 5 Mbit/s. TheCornersTrain leaves this corner out.
TEST(LinksTest, ARoundMayTakeHalfADay) {
  const Setting setting{
      .replicas = 2, .model_bytes = 30e9, .mbit = 5, .round_trip = absl::Milliseconds(600)};
  Warnings warnings;
  Simulator sim(OptionsOf(setting));
  sim.Watch(&warnings);
  sim.StartAll();
  ASSERT_TRUE(RunRounds(&sim, 2, 1.5 * setting.model_time()));
  EXPECT_EQ(sim.ledger().ArrivedShare(0, 2), 1);
  EXPECT_THAT(warnings.lines(), IsEmpty());
}

// A segment of 28 MB takes 11 s at 20 Mbit/s.
TEST(LinksTest, ASegmentMayTakeLongerThanTheDeadline) {
  const Setting setting{.replicas = 4, .model_bytes = 500e6, .mbit = 20};
  SimOptions options = OptionsOf(setting);
  options.segments = 18;
  options.segment_bytes = 500'000'000 / 18;
  ExpectTraining(setting, options);
}

// The *window* limits the bytes in flight. It must grow until a round takes at most 20 % longer
// than the link needs.
TEST(LinksTest, TheWindowFillsAFarLink) {
  const Setting setting{
      .replicas = 4, .model_bytes = 100e6, .mbit = 100, .round_trip = absl::Milliseconds(150)};
  Simulator sim(OptionsOf(setting));
  sim.StartAll();
  ASSERT_TRUE(RunRounds(&sim, 2, absl::Minutes(1)));
  EXPECT_TRUE(RunRounds(&sim, 3, 3 * 1.2 * setting.model_time()));
}

TEST(LinksTest, ALinkMayBecomeTenTimesSlower) {
  Warnings warnings;
  Simulator sim(OptionsOf({.replicas = 3, .model_bytes = 100e6, .mbit = 100}));
  sim.Watch(&warnings);
  sim.StartAll();
  sim.RunFor(absl::Seconds(12));
  for (uint32_t node = 0; node < 3; ++node) sim.network().SetRate(node, 10e6 / 8);
  ASSERT_TRUE(RunRounds(&sim, 3, absl::Minutes(5)));
  EXPECT_EQ(sim.ledger().ArrivedShare(0, 3), 1);
  EXPECT_THAT(warnings.lines(), IsEmpty());
}

TEST(LinksTest, ADeadPeerCostsAFewSeconds) {
  const Setting setting{
      .replicas = 4, .model_bytes = 100e6, .mbit = 20, .round_trip = absl::Milliseconds(50)};
  Simulator sim(OptionsOf(setting));
  sim.StartAll();
  ASSERT_TRUE(RunRounds(&sim, 3, absl::Minutes(3)));
  const absl::Duration usual = sim.trainer(0).longest_exchange();
  sim.RunFor(setting.model_time() / 2);
  sim.node(3).Stop();
  ASSERT_TRUE(RunRounds(&sim, 2, absl::Minutes(3), /*trainers=*/3));
  EXPECT_LE(sim.trainer(0).longest_exchange(), usual + absl::Seconds(4));
  EXPECT_EQ(sim.ledger().ArrivedShare(0, 3), 1);
}

TEST(LinksTest, AStoppedTrainerIsWaitedForOnce) {
  Simulator sim(OptionsOf({.replicas = 2, .model_bytes = 1e6, .mbit = 100}));
  sim.StartAll();
  ASSERT_TRUE(RunRounds(&sim, 3, absl::Minutes(1)));
  sim.trainer(1).Stop();
  // One deadline of 5 s and 20 steps fit into 9 s, but a second deadline does not.
  EXPECT_TRUE(RunRounds(&sim, 20, absl::Seconds(9), /*trainers=*/1));
  sim.RunFor(absl::Seconds(20));
  EXPECT_THAT(ShortfallAt(&sim, 0), HasSubstr("late for the exchange"));
  sim.trainer(1).Resume();
  sim.RunFor(absl::Seconds(30));
  EXPECT_EQ(ShortfallAt(&sim, 0), "");
}

TEST(LinksTest, ATricklingPeerDoesNotHoldTheRest) {
  for (Mode mode : {Mode::kLockstep, Mode::kOverlap, Mode::kAsync}) {
    SCOPED_TRACE(ModeName(mode));
    const Setting setting{.replicas = 4,
                          .model_bytes = 100e6,
                          .mbit = 1000,
                          .round_trip = absl::Milliseconds(1),
                          .mode = mode};
    SimOptions options = OptionsOf(setting);
    options.links[3].bytes_a_second /= 200;  // the model then takes 160 s instead of 0.8 s
    Simulator sim(options);
    sim.StartAll();
    EXPECT_TRUE(RunRounds(&sim, 20, 20 * 5 * setting.model_time(), /*trainers=*/3));
    EXPECT_GE(MixesOfSegments(sim, 0).first, 4U);
    EXPECT_THAT(ShortfallAt(&sim, 0), HasSubstr("% of the others' weights arrive"));
    EXPECT_EQ(sim.Audit(), "");
  }
}

TEST(LinksTest, UnderAHardDeadlineTheSegmentsTakeTurnsAndTheConsensusCoversAll) {
  for (const Setting& setting : {Setting{.replicas = 2, .model_bytes = 14e6, .mbit = 20},
                                 Setting{.replicas = 5, .model_bytes = 40e6, .mbit = 20},
                                 Setting{.replicas = 3,
                                 .model_bytes = 40e6,
                                 .mbit = 20,
                                 .round_trip = absl::Milliseconds(100),
                                 .mode = Mode::kOverlap}}) {
    SCOPED_TRACE(setting.replicas);
    SimOptions options = OptionsOf(setting);
    // Each round now ends after 5 s, in which a link carries only 12.5 MB of the model.
    options.follows_progress = false;
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunRounds(&sim, 30, 31 * absl::Seconds(5.3)));
    const auto [rarest, most] = MixesOfSegments(sim, 0);
    EXPECT_GE(rarest, 4U);
    EXPECT_LE(most, rarest + 8);
    if (setting.replicas > 2) {
      EXPECT_THAT(ShortfallAt(&sim, 0), HasSubstr("Mbit/s, and round_deadline_ms is 5000"));
      // The link has 20 Mbit/s. A rate above that would hide the cause.
      EXPECT_THAT(ShortfallAt(&sim, 0), testing::ContainsRegex("measured (1[0-9]|2[01]) Mbit/s"));
    }
    // Scatter restores the random initial weights, so the consensus must average every segment.
    for (uint32_t k = 0; k < sim.trainers(); ++k) sim.trainer(k).Scatter();
    ASSERT_TRUE(RunRounds(&sim, 1, absl::Minutes(1)));
    EXPECT_EQ(AgreeAll(&sim, absl::Hours(1)), sim.trainers());
    EXPECT_LE(TrueDistance(&sim), kEpsilon);
    EXPECT_EQ(sim.Audit(), "");
  }
}

// Each site is one node with three replicas, and no segment can cross the link within the deadline.
// The replicas of a node become equal, which they must not take for a consensus of all six.
TEST(LinksTest, TwoSitesWithoutDataBetweenThemDoNotAgree) {
  SimOptions options = OptionsOf({.replicas = 2, .model_bytes = 1e9, .mbit = 0.01});
  options.replicas_per_node = 3;
  options.segments = 18;
  options.follows_progress = false;
  options.run.round_deadline = absl::Milliseconds(200);
  Simulator sim(options);
  sim.StartAll();
  ASSERT_TRUE(RunRounds(&sim, 2, absl::Minutes(1)));
  EXPECT_EQ(AgreeAll(&sim, absl::Minutes(1)), 0U);
  EXPECT_GT(TrueDistance(&sim), 0.1);
}

TEST(LinksTest, StepsDoNotWaitForASlowLink) {
  for (Mode mode : {Mode::kOverlap, Mode::kAsync}) {
    const Setting setting{.replicas = 2,
                          .model_bytes = 8e6,
                          .mbit = 10,
                          .round_trip = absl::Milliseconds(20),
                          .mode = mode};
    Simulator sim(OptionsOf(setting));
    sim.StartAll();
    sim.RunFor(absl::Seconds(25));
    // 25 s have room for 250 steps, and for three whole transfers of the model at 6.4 s each.
    EXPECT_GE(sim.trainer(0).steps(), 230U);
    EXPECT_EQ(MixesOfSegments(sim, 0).first, 3U);
  }
}

TEST(LinksTest, AJoinAndADrainTakeAsLongAsTheLinkNeeds) {
  const Setting setting{
      .replicas = 3, .model_bytes = 100e6, .mbit = 10, .round_trip = absl::Milliseconds(100)};
  SimOptions options = OptionsOf(setting);
  options.run.replicas_min = 2;
  Simulator sim(options);
  sim.StartNodes();
  sim.trainer(0).Start();
  sim.trainer(1).Start();
  sim.RunFor(1.5 * setting.model_time());
  SimTrainer& joiner = sim.AddTrainer(2, 2, [](TrainerOptions* trainer) { trainer->joins = true; });
  joiner.Start();
  ASSERT_TRUE(sim.RunUntil([&] { return joiner.steps() == 2; }, 12 * setting.model_time()));
  // A *drain* makes the daemon's trainer leave the run. The model takes 80 s, so the deadline of 10
  // s must stretch while the peers still read its last weights.
  sim.node(2).Post(absl::ZeroDuration(), DrainRequested{.deadline = absl::Seconds(10),
                                                        .leaves_mesh = false,
                                                        .follows_progress = true});
  ASSERT_TRUE(sim.RunUntil([&] { return joiner.IsDone(); }, 4 * setting.model_time()));
  ASSERT_TRUE(RunRounds(&sim, 2, 3 * setting.model_time(), /*trainers=*/2));
  EXPECT_EQ(sim.ledger().ArrivedShare(0, 3), 1);
  EXPECT_EQ(sim.StatisticsOf(0).redirects, 0U);
  EXPECT_EQ(sim.Audit(), "");
}

}  // namespace
}  // namespace weightmesh::sim
