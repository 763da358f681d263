// Tests the global model when a script changes its weights other than by training: it loads others,
// overwrites them, or changes the learning rate. A deliberate change must stay, and a warning ("is
// told") must reach only a replica that has really stopped following the run.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model), and the updates are averaged into an *outer step*, which all apply.
// The outer step has momentum in proportion to the noise in the updates.
//
// GlobalWorld runs the real protocol in virtual time, at five training steps a second. Replica ids
// begin at 1. A replica's weights `x` begin at 1, and a step adds 1 to each unless the test sets
// `learn`. The argument {site, 2 * site} puts the replicas at no site ({0, 0}), or alternately at
// two sites ({1, 2}). The replicas of a site sum their updates before they send them.
#include <gtest/gtest.h>

#include <numeric>

#include "tests/sim/world/global_world.h"

namespace weightmesh::client::global::script_test {
namespace {

// NoteSet tells the library that the script has overwritten weights, as load_state_dict does. Its
// optional mask has one byte for each tensor. Without a mask, all tensors count as overwritten.
constexpr std::array<uint8_t, 2> kSecondTensor = {0, 1};

// Adds `mean` and a noise of up to ±8 to each weight. With that noise, the outer momentum moves the
// weights more than twice as far as the steps alone would.
void AddNoisyStep(GlobalWorld* world, std::span<float> x, float mean = 1) {
  for (float& weight : x) weight += mean + static_cast<float>(16 * (world->Uniform() - 0.5));
}

double MeanOf(std::span<const float> values) {
  return std::reduce(values.begin(), values.end(), 0.0) / static_cast<double>(values.size());
}

// Ends the run with an exact average (a consensus), and returns the weights.
std::span<const float> EndOf(GlobalWorld* world) {
  EXPECT_EQ(world->RunConsensus(), world->replicas.size());
  return world->replicas.begin()->second.x;
}

TEST(SimGlobalScript, WeightsThatAllReplicasSetStay) {
  for (const uint64_t site : {0, 1}) {
    GlobalWorld world(/*count=*/4, /*seed=*/1, /*parameters=*/4096, {site, 2 * site});
    world.RunFor(10);
    for (auto& [id, replica] : world.replicas) {
      std::ranges::fill(replica.x, -5000);
      replica.updater.NoteSet();
    }
    world.RunFor(4);
    // The 4 s since the load are 20 steps, so the weights are -5000 + 20.
    for (const float weight : EndOf(&world)) ASSERT_NEAR(weight, -4980, 3);
  }
}

// At step 200 the script rolls the second tensor back to 1, and from then on adds only noise to it.
// Old updates or old momentum would raise its mean again. The messages of replica 1 may be 2 s late
// (kLate). That replica may also miss the rollback, as a slow trainer that skips steps does
// (kSkips).
TEST(SimGlobalScript, NothingThatARollbackDiscardsComesBack) {
  enum class Odd : uint8_t { kNone, kLate, kSkips };
  for (const uint64_t site : {0, 1}) {
    for (const Odd odd : {Odd::kNone, Odd::kLate, Odd::kSkips}) {
      SCOPED_TRACE(testing::Message() << "site " << site << ", " << static_cast<int>(odd));
      GlobalWorld world(/*count=*/5, /*seed=*/1, /*parameters=*/1 << 14, {site, 2 * site},
                        /*tensors=*/2);
      if (odd != Odd::kNone) world.replicas.at(1).delay = 2;
      world.learn = [&](PeerId id, std::vector<float>& x) {
        const std::span<float> second = std::span(x).last(x.size() / 2);
        if (world.step == 200 && (id != 1 || odd != Odd::kSkips)) {
          std::ranges::fill(second, 1);
          world.replicas.at(id).updater.NoteSet(kSecondTensor.data());
        }
        AddNoisyStep(&world, std::span(x).first(x.size() / 2));
        AddNoisyStep(&world, second, world.step < 200 ? 1 : 0);
      };
      world.RunFor(70);
      const std::span<const float> x = EndOf(&world);
      EXPECT_NEAR(MeanOf(x.last(x.size() / 2)), 1, 4);
      // 70 s are 350 steps, which without momentum would add 350.
      EXPECT_GT(MeanOf(x.first(x.size() / 2)), 2 * 350) << "the other tensor keeps its momentum";
    }
  }
}

// A *spike* of bad training adds kSteps * kHeight to the weights of all replicas, or only of
// replica 2. At step `at`, all reload their weights from before the spike. Returns the largest
// share of the spike that any replica's weights hold afterwards, and the share in the final model.
std::pair<double, double> LeftOfSpike(GlobalWorld* world, uint64_t at, bool hits_all) {
  constexpr uint64_t kSteps = 8;
  constexpr float kHeight = 10;
  const auto left = [](std::span<const float> x) {
    return std::abs(MeanOf(x) - 1) / (kSteps * kHeight);
  };
  std::map<PeerId, std::vector<float>> saved;
  double most = 0;
  world->learn = [&](PeerId id, std::vector<float>& x) {
    if (world->step == at - kSteps) saved[id] = x;
    if (world->step == at) {
      std::ranges::copy(saved[id], x.begin());
      return world->replicas.at(id).updater.NoteSet();
    }
    if (world->step > at) most = std::max(most, left(x));
    const bool spikes = world->step >= at - kSteps && world->step < at && (hits_all || id == 2);
    for (size_t k = 0; k < x.size(); k += 2) {  // only the spike moves the mean
      const auto noise = static_cast<float>(world->Uniform() - 0.5);
      x[k] += (spikes ? kHeight : 0) + noise;
      x[k + 1] += (spikes ? kHeight : 0) - noise;
    }
  };
  world->RunFor(55);
  return {most, left(EndOf(world))};
}

// The links are so slow (1500 bytes a second) or so distant (0.3 to 1.2 s) that updates with the
// spike are still in flight at the rollback.
TEST(SimGlobalScript, ASpikeThatIsOnItsWayDoesNotSurviveARollback) {
  enum Links : uint8_t { kNarrow, kDistant, kTwoSites };
  for (const Links links : {kNarrow, kDistant, kTwoSites}) {
    for (uint64_t seed = 1; seed <= 7; ++seed) {
      SCOPED_TRACE(testing::Message() << "links " << int{links} << ", seed " << seed);
      const uint64_t site = links == kTwoSites ? 1 : 0;
      GlobalWorld world(/*count=*/4, seed, /*parameters=*/1 << 13, {site, 2 * site}, /*tensors=*/1,
                        /*owners=*/16);
      for (auto& [id, replica] : world.replicas) {
        replica.delay = links == kDistant ? 0.3 * static_cast<double>(id) : 0;
        replica.uplink_rate = links == kDistant ? INFINITY : 1500;
      }
      const bool hits_all = seed <= 3;
      const auto [most, last] = LeftOfSpike(&world, 130 + 3 * seed, hits_all);
      EXPECT_LT(last, 0.01);
      EXPECT_LT(most, 0.01);
    }
  }
}

TEST(SimGlobalScript, ALoadThatLeavesTheWeightsNearlyAsTheyWereChangesNothing) {
  // Reports a load every `every` steps, but leaves the weights as they are. Returns how far the
  // weights have moved per step, which is 1 without momentum.
  const auto progress = [](uint64_t every, const uint8_t* tensors) {
    GlobalWorld world(/*count=*/4, /*seed=*/1, /*parameters=*/4096, /*places=*/{0}, /*tensors=*/2);
    world.learn = [&](PeerId id, std::vector<float>& x) {
      AddNoisyStep(&world, x);
      if (world.step % every == 0) world.replicas.at(id).updater.NoteSet(tensors);
    };
    world.RunFor(40);
    EXPECT_TRUE(world.problems.empty());
    // No consensus ends this run, so the outer steps must have reached the replica's own weights.
    return MeanOf(world.replicas.at(1).x) / static_cast<double>(world.step);
  };
  const double without = progress(UINT64_MAX, nullptr);
  EXPECT_GT(without, 2);
  for (const uint64_t every : {1, 5, 50}) {
    EXPECT_NEAR(progress(every, nullptr), without, 0.05 * without) << every;
    EXPECT_NEAR(progress(every, kSecondTensor.data()), without, 0.05 * without) << every;
  }
}

// Replica 1 trains a private copy, like the master weights of mixed precision, and copies it over
// its weights in each step. That undoes every outer step. `problems` lists the warnings by replica.
TEST(SimGlobalScript, AReplicaThatOverwritesItsWeightsIsToldAndNoOtherIs) {
  for (const bool loads : {false, true}) {
    GlobalWorld world(/*count=*/4, /*seed=*/1);
    std::vector<float> masters(4096, 1);
    world.learn = [&](PeerId id, std::vector<float>& x) {
      AddNoisyStep(&world, id == 1 ? masters : x);
      if (id == 1) std::ranges::copy(masters, x.begin());
      if (id == 1 && loads) world.replicas.at(id).updater.NoteSet();
    };
    world.RunFor(loads ? 24 : 16);
    EXPECT_EQ(world.problems, (decltype(world.problems){{1, SyncProblem::kUndone}})) << loads;
  }
}

// Only replica 1 trains, so each outer step pulls its weights back towards those of the idle
// replica 2. Its next training step moves them forward again by about as much. That is ordinary
// training, and must not be mistaken for a script that undoes the outer steps.
TEST(SimGlobalScript, AReplicaThatPullsItsOwnWayIsNotTold) {
  GlobalWorld world(/*count=*/2, /*seed=*/1);
  world.learn = [](PeerId id, std::vector<float>& x) {
    for (float& weight : x) weight += id == 1 ? 1 : 0;
  };
  world.RunFor(60);
  EXPECT_TRUE(world.problems.empty());
}

TEST(SimGlobalScript, AReplicaThatHearsNothingOfTheOthersIsTold) {
  GlobalWorld world(/*count=*/4, /*seed=*/1);
  world.RunFor(5);
  world.replicas.at(1).downlink_rate = 1e-3;
  // Replicas on different sides cannot talk. The membership stays as it is, so replica 1 can notice
  // the partition only by the missing outer steps.
  world.replicas.at(1).side = 1;
  world.RunFor(60);
  EXPECT_EQ(world.problems, (decltype(world.problems){{1, SyncProblem::kNoSteps}}));
}

// The learning rate jumps from 0.001 to 1. The large updates that follow must not be discarded as
// the result of a bad batch (`anomalies`). Either the library is told the rate, or the rate has
// decayed from 1, so that the library has seen such updates before.
TEST(SimGlobalScript, AWarmRestartIsNoBadBatch) {
  for (const bool is_reported : {false, true}) {
    GlobalWorld world(/*count=*/2, /*seed=*/1, /*parameters=*/1024);
    const auto rate = [&] {
      constexpr uint64_t kRestartStep = 2400;  // after 480 s
      if (world.step >= kRestartStep) return 1.0;
      if (is_reported) return 1e-3;
      return std::pow(1e-3, static_cast<double>(world.step) / kRestartStep);
    };
    world.learn = [&](PeerId, std::vector<float>& x) {
      world.terms.learning_rate = is_reported ? rate() : 0;
      for (float& weight : x) weight += static_cast<float>(rate());
    };
    world.RunFor(479.9);
    const double before = MeanOf(world.replicas.at(1).x);
    world.RunFor(4);
    // The 4 s are 20 steps at the rate 1. They have no noise, so there is no momentum.
    EXPECT_NEAR(MeanOf(EndOf(&world)) - before, 20, 1.1) << is_reported;
    EXPECT_EQ(world.anomalies, 0) << is_reported;
  }
}

}  // namespace
}  // namespace weightmesh::client::global::script_test
