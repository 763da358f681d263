// Tests SameDataWatch, which warns if replicas train on identical batches. Two simulated replicas
// train with the same or with different noise, under each wire format, and only the first case may
// cause a finding.
//
// With the same batches, only rounding separates the replicas, so the watch compares their distance
// with the size of their steps. Early in a run, three small distances in a row are a finding.
// Dropout keeps replicas apart despite the same batches, so a slower test looks at how much of
// their noise they share.
//
// A *round* is one exchange of weights, and the *wire* is its number format. With `fragments`, each
// weight is synced once in so many rounds. The watch looks only during *sessions*, with pauses of a
// quarter of the rounds so far. So a finding late in a run takes longer.
#include "client/src/guards/same_data_watch.h"

#include <gtest/gtest.h>

#include <array>
#include <bit>
#include <cmath>
#include <numbers>
#include <random>
#include <utility>
#include <vector>

namespace weightmesh::client {
namespace {

constexpr int kNever = 0;
constexpr size_t kTensors = 8;

// One test case. Each step of the replicas has a common part, and a part of their own.
struct Scenario {
  SameDataOptions options;
  double own_share = 1e-6;      // the replica's own part of a step; tiny means the same batches
  double step = 1e-3;           // the weights have the size 0.1
  float drift = 0;              // a common step that is the same in all rounds
  size_t weights = 512;         // in each tensor
  int idle_rounds = 0;          // first rounds without a move, as in a warm-up
  size_t noisy_tensors = 0;     // tensors whose own_share is 1
  size_t common_tensors = 0;    // tensors whose steps are entirely common
  size_t decaying_tensors = 0;  // tensors that no gradient reaches
  double first_jump = 0;        // the same on both, as when they load a checkpoint
  int own_share_from = 1;       // earlier rounds have only common steps
  bool starts_in_bf16 = false;
  float momentum = 0;
  int different_rounds = 0;     // first rounds, whose steps have no common part
  double echo = 0;              // the share of the own move that the peer may have averaged in
  bool is_often_ahead = false;  // in every other round, whose steps have no common part
  int rounds = 100;             // at least; the first session always runs to its end
};

float RoundToBf16(float value) {
  return std::bit_cast<float>((std::bit_cast<uint32_t>(value) + 0x8000) & 0xffff0000);
}

float OnWire(WireFormat wire, float value) {
  if (wire == WireFormat::kInt8) return std::round(value * 256) / 256;
  return wire == WireFormat::kBf16 ? RoundToBf16(value) : value;
}

class TwoReplicas {
 public:
  TwoReplicas(const Scenario& scenario, uint32_t seed) : scenario_(scenario), random_(seed) {
    for (auto& [own, peer, own_moves, peer_moves] : tensors_) {
      for (size_t i = 0; i < scenario.weights; ++i) {
        const float value = Normal(0.1);
        own.push_back(scenario.starts_in_bf16 ? RoundToBf16(value) : value);
      }
      peer = own;
      own_moves = peer_moves = std::vector<float>(scenario.weights);
    }
  }

  // Returns the round in which the watch reports the same data, or kNever.
  int Train() {
    SameDataWatch watch(scenario_.options);
    for (int round = 1; round <= scenario_.rounds || watch.is_first_session(); ++round) {
      watched_rounds_ += watch.is_watching() ? 1 : 0;
      for (size_t k = 0; k < kTensors; ++k) {
        if (k % scenario_.options.fragments == round % scenario_.options.fragments)
          TrainAndAverage(k, round, &watch);
      }
      if (watch.EndRound({static_cast<uint64_t>(round), scenario_.echo, IsAhead(round)}))
        return round;
    }
    return kNever;
  }
  int watched_rounds() const { return watched_rounds_; }

 private:
  bool IsAhead(int round) const { return scenario_.is_often_ahead && round % 2 == 0; }

  // The sum of four uniform numbers is near enough, and much faster than std::normal_distribution.
  float Normal(double size) {
    const uint64_t bits = random_();
    int sum = 2;
    for (int shift = 0; shift < 64; shift += 16) sum += static_cast<int16_t>(bits >> shift);
    return static_cast<float>(size * sum * (std::numbers::sqrt3 / 65536));
  }

  void TrainAndAverage(size_t k, int round, SameDataWatch* watch) {
    auto& [own, peer, own_moves, peer_moves] = tensors_[k];
    const std::vector<float> before = own;
    double share = k < scenario_.noisy_tensors ? 1 : scenario_.own_share;
    if (k < scenario_.common_tensors || round < scenario_.own_share_from) share = 0;
    const bool differs = round <= scenario_.different_rounds || IsAhead(round);
    if (differs) share = 1;
    const double step = round > scenario_.idle_rounds ? scenario_.step : 0;
    for (size_t i = 0; i < own.size(); ++i) {
      const float common = scenario_.drift + Normal(differs ? 0 : step) +
                           (round == 1 ? Normal(scenario_.first_jump) : 0);
      for (const auto& [x, move] :
           {std::pair(&own[i], &own_moves[i]), {&peer[i], &peer_moves[i]}}) {
        *move = scenario_.momentum * *move + common + Normal(share * step);
        *x += k < scenario_.decaying_tensors ? -1e-3f * *x : *move;
      }
    }
    // A weight's *pull* is what the average with the peer adds to it.
    std::vector<float> pulls(own.size());
    for (size_t i = 0; i < own.size(); ++i) {
      pulls[i] =
          (OnWire(scenario_.options.wire, peer[i]) - OnWire(scenario_.options.wire, own[i])) / 2;
    }
    if (watch->is_watching()) watch->See(k, {before, own, pulls});
    for (size_t i = 0; i < own.size(); ++i) {
      own[i] += pulls[i];
      peer[i] -= pulls[i];
    }
  }

  const Scenario scenario_;
  std::mt19937_64 random_;
  std::array<std::array<std::vector<float>, 4>, kTensors> tensors_;
  int watched_rounds_ = 0;
};

constexpr uint32_t kDataSeeds = 5;

void ExpectFinding(Scenario scenario, int round_max) {
  scenario.rounds = round_max;
  for (uint32_t seed = 0; seed < kDataSeeds; ++seed) {
    const int round = TwoReplicas(scenario, seed).Train();
    EXPECT_NE(round, kNever) << "seed " << seed;
    EXPECT_LE(round, round_max) << "seed " << seed;
  }
}

void ExpectNone(const Scenario& scenario) {
  for (uint32_t seed = 0; seed < kDataSeeds; ++seed) {
    EXPECT_EQ(TwoReplicas(scenario, seed).Train(), kNever) << "seed " << seed;
  }
}

TEST(SameDataWatchTest, EveryWireTellsRoundingFromData) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    for (const uint32_t fragments : {1U, 4U}) {
      SCOPED_TRACE(testing::Message() << static_cast<int>(wire) << ", " << fragments);
      const SameDataOptions options = {.wire = wire, .fragments = fragments};
      ExpectFinding({.options = options, .own_share = 0}, /*round_max=*/12);
      ExpectFinding({.options = options, .own_share = 1e-5}, /*round_max=*/12);
      ExpectNone({.options = options, .own_share = 1});
      ExpectNone({.options = options, .own_share = 0.1});
    }
  }
}

TEST(SameDataWatchTest, HalfPrecisionIsRoundingToo) {
  ExpectFinding({.options = {}, .own_share = 5e-3}, /*round_max=*/3);
}

// This is how Adam moves far from the optimum, with large batches.
TEST(SameDataWatchTest, AMoveThatRepeatsItselfHidesNoDifference) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    ExpectNone({.options = {.wire = wire}, .own_share = 1, .step = 1e-6, .drift = 1e-3f});
  }
  ExpectFinding({.options = {}, .own_share = 0, .step = 0, .drift = 1e-3f}, /*round_max=*/3);
}

TEST(SameDataWatchTest, AWireThatHidesTheStepsIsNoEvidence) {
  ExpectNone({.options = {.wire = WireFormat::kInt8}, .own_share = 1, .step = 1e-6});
  ExpectNone({.options = {.wire = WireFormat::kBf16},
              .own_share = 1,
              .step = 1e-6,
              .starts_in_bf16 = true});
}

TEST(SameDataWatchTest, ItWaitsForTheFirstSteps) {
  ExpectFinding({.options = {}, .idle_rounds = 200}, /*round_max=*/203);
  ExpectNone({.options = {}, .step = 0});
}

TEST(SameDataWatchTest, SmallModelsNeedMoreRounds) {
  ExpectFinding({.options = {}, .weights = 4}, /*round_max=*/60);
  ExpectNone({.options = {}, .own_share = 0.1, .weights = 4, .own_share_from = 4});
}

TEST(SameDataWatchTest, SomeTensorsMayMislead) {
  ExpectFinding({.options = {}, .noisy_tensors = 2}, /*round_max=*/3);
  ExpectNone({.options = {}, .own_share = 1, .common_tensors = 5});
  ExpectNone({.options = {}, .own_share = 1, .decaying_tensors = 7});
}

// Adam's first steps have only the signs of the gradient.
TEST(SameDataWatchTest, TwoEqualStepsProveNothing) {
  ExpectNone({.options = {}, .own_share = 0.1, .own_share_from = 3});
}

TEST(SameDataWatchTest, ItFindsBatchesThatBecomeEqualLater) {
  ExpectFinding({.options = {}, .different_rounds = 200}, /*round_max=*/270);
  ExpectFinding({.options = {.fragments = 4}, .different_rounds = 800}, /*round_max=*/1080);
  ExpectFinding({.options = {.is_lockstep = false}, .different_rounds = 200}, /*round_max=*/270);
  ExpectFinding({.options = {}, .idle_rounds = 600}, /*round_max=*/760);
}

// Adam's second moments remember the different batches for thousands of steps.
TEST(SameDataWatchTest, OptimizersWithDifferentPastsDoNotHideThem) {
  for (const float momentum : {0.0f, 0.9f}) {
    ExpectFinding({.options = {}, .own_share = 0.2, .momentum = momentum, .different_rounds = 100},
                  /*round_max=*/150);
  }
}

TEST(SameDataWatchTest, DropoutDoesNotHideThem) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    ExpectFinding({.options = {.wire = wire}, .own_share = 0.6, .momentum = 0.9f},
                  /*round_max=*/50);
    ExpectNone({.options = {.wire = wire}, .own_share = 1, .momentum = 0.9f, .rounds = 200});
  }
}

TEST(SameDataWatchTest, TheEchoOfItsOwnMoveIsNoEvidence) {
  ExpectNone({.options = {}, .own_share = 0.6, .momentum = 0.9f, .echo = 0.5, .rounds = 200});
}

TEST(SameDataWatchTest, PeersThatAreBehindAreNoEvidence) {
  ExpectFinding({.options = {}, .momentum = 0.9f, .is_often_ahead = true}, /*round_max=*/50);
}

TEST(SameDataWatchTest, ItSeldomLooksAtAHealthyRun) {
  TwoReplicas replicas({.options = {}, .own_share = 3, .weights = 64, .rounds = 30000}, 0);
  EXPECT_EQ(replicas.Train(), kNever);
  EXPECT_LT(replicas.watched_rounds(), 500);
}

// Without lockstep, only the first rounds average weights of the same step.
TEST(SameDataWatchTest, WithoutLockstepTheFirstRoundDecides) {
  const SameDataOptions options = {.is_lockstep = false};
  ExpectFinding({.options = options}, /*round_max=*/1);
  ExpectNone({.options = options, .own_share = 1});
  ExpectNone({.options = options, .own_share = 1, .step = 1e-5, .first_jump = 0.2});
}

}  // namespace
}  // namespace weightmesh::client
