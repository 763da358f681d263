// SameDataWatch on two simulated replicas.
#include "client/src/weights/same_data_watch.h"

#include <gtest/gtest.h>

#include <array>
#include <bit>
#include <cmath>
#include <numbers>
#include <random>
#include <vector>

namespace weightmesh::client {
namespace {

constexpr int kNever = 0;
constexpr size_t kTensors = 8;

// Replicas whose steps have a common part, and a part of their own.
struct Scene {
  SameDataTerms terms;
  double own_share = 1e-6;  // of a step
  double step = 1e-3;       // the weights have the size 0.1
  float drift = 0;          // a common step that is the same in all rounds
  size_t weights = 512;     // of each tensor
  int idle_rounds = 0;      // at first, as in a warm-up
  size_t noisy_tensors = 0;
  size_t common_tensors = 0;    // all of whose steps are common
  size_t decaying_tensors = 0;  // no gradient reaches them
  double first_jump = 0;        // the same on both, as to a checkpoint
  int own_share_from = 1;       // earlier rounds have only common steps
  bool starts_in_bf16 = false;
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
  TwoReplicas(const Scene& scene, uint32_t seed) : scene_(scene), random_(seed) {
    for (auto& [own, peer] : tensors_) {
      for (size_t i = 0; i < scene.weights; ++i) {
        const float value = Normal(0.1);
        own.push_back(scene.starts_in_bf16 ? RoundToBf16(value) : value);
      }
      peer = own;
    }
  }

  // The round of the finding, or kNever.
  int Train() {
    SameDataWatch watch(scene_.terms);
    for (int round = 1; watch.is_watching(); ++round) {
      for (size_t k = 0; k < kTensors; ++k) {
        if (k % scene_.terms.fragments == round % scene_.terms.fragments) Turn(k, round, &watch);
      }
      if (watch.EndRound()) return round;
    }
    return kNever;
  }

 private:
  // The sum of four uniform numbers is near enough, and much faster than std::normal_distribution.
  float Normal(double size) {
    const uint64_t bits = random_();
    int sum = 2;
    for (int shift = 0; shift < 64; shift += 16) sum += static_cast<int16_t>(bits >> shift);
    return static_cast<float>(size * sum * (std::numbers::sqrt3 / 65536));
  }

  void Turn(size_t k, int round, SameDataWatch* watch) {
    auto& [own, peer] = tensors_[k];
    const std::vector<float> before = own;
    double share = k < scene_.noisy_tensors ? 1 : scene_.own_share;
    if (k < scene_.common_tensors || round < scene_.own_share_from) share = 0;
    const double step = round > scene_.idle_rounds ? scene_.step : 0;
    for (size_t i = 0; i < own.size(); ++i) {
      const float common =
          scene_.drift + Normal(step) + (round == 1 ? Normal(scene_.first_jump) : 0);
      for (float* const x : {&own[i], &peer[i]}) {
        *x += k < scene_.decaying_tensors ? -1e-3f * *x : common + Normal(share * step);
      }
    }
    std::vector<float> pulls(own.size());
    for (size_t i = 0; i < own.size(); ++i) {
      pulls[i] = (OnWire(scene_.terms.wire, peer[i]) - OnWire(scene_.terms.wire, own[i])) / 2;
    }
    watch->See(k, {before, own, pulls});
    for (size_t i = 0; i < own.size(); ++i) {
      own[i] += pulls[i];
      peer[i] -= pulls[i];
    }
  }

  const Scene scene_;
  std::mt19937_64 random_;
  std::array<std::array<std::vector<float>, 2>, kTensors> tensors_;
};

constexpr uint32_t kDataSeeds = 5;

void ExpectFinding(const Scene& scene, int round_max) {
  for (uint32_t seed = 0; seed < kDataSeeds; ++seed) {
    const int round = TwoReplicas(scene, seed).Train();
    EXPECT_NE(round, kNever) << "seed " << seed;
    EXPECT_LE(round, round_max) << "seed " << seed;
  }
}

void ExpectNone(const Scene& scene) {
  for (uint32_t seed = 0; seed < kDataSeeds; ++seed) {
    EXPECT_EQ(TwoReplicas(scene, seed).Train(), kNever) << "seed " << seed;
  }
}

TEST(SameDataWatchTest, EveryWireTellsRoundingFromData) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    for (const uint32_t fragments : {1U, 4U}) {
      SCOPED_TRACE(testing::Message() << static_cast<int>(wire) << ", " << fragments);
      const SameDataTerms terms = {.wire = wire, .fragments = fragments};
      ExpectFinding({.terms = terms, .own_share = 0}, 12);
      ExpectFinding({.terms = terms, .own_share = 1e-5}, 12);
      ExpectNone({.terms = terms, .own_share = 1});
      ExpectNone({.terms = terms, .own_share = 0.1});
    }
  }
}

TEST(SameDataWatchTest, HalfPrecisionIsRoundingToo) {
  ExpectFinding({.terms = {}, .own_share = 5e-3}, 3);
}

// Adam far from the optimum, with large batches.
TEST(SameDataWatchTest, AMoveThatRepeatsItselfHidesNoDifference) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    ExpectNone({.terms = {.wire = wire}, .own_share = 1, .step = 1e-6, .drift = 1e-3f});
  }
  ExpectFinding({.terms = {}, .own_share = 0, .step = 0, .drift = 1e-3f}, 3);
}

TEST(SameDataWatchTest, AWireThatHidesTheStepsIsNoEvidence) {
  ExpectNone({.terms = {.wire = WireFormat::kInt8}, .own_share = 1, .step = 1e-6});
  ExpectNone(
      {.terms = {.wire = WireFormat::kBf16}, .own_share = 1, .step = 1e-6, .starts_in_bf16 = true});
}

TEST(SameDataWatchTest, ItWaitsForTheFirstSteps) {
  ExpectFinding({.terms = {}, .idle_rounds = 200}, 203);
  ExpectNone({.terms = {}, .step = 0});
}

TEST(SameDataWatchTest, SmallModelsNeedMoreRounds) {
  ExpectFinding({.terms = {}, .weights = 4}, 60);
  ExpectNone({.terms = {}, .own_share = 0.1, .weights = 4, .own_share_from = 4});
}

TEST(SameDataWatchTest, SomeTensorsMayMislead) {
  ExpectFinding({.terms = {}, .noisy_tensors = 2}, 3);
  ExpectNone({.terms = {}, .own_share = 1, .common_tensors = 5});
  ExpectNone({.terms = {}, .own_share = 1, .decaying_tensors = 7});
}

// Adam's first steps have only the signs of the gradient.
TEST(SameDataWatchTest, TwoEqualStepsProveNothing) {
  ExpectNone({.terms = {}, .own_share = 0.1, .own_share_from = 3});
}

TEST(SameDataWatchTest, WithoutLockstepTheFirstRoundDecides) {
  const SameDataTerms terms = {.is_lockstep = false};
  ExpectFinding({.terms = terms}, 1);
  ExpectNone({.terms = terms, .own_share = 1});
  ExpectNone({.terms = terms, .own_share = 1, .step = 1e-5, .first_jump = 0.2});
}

}  // namespace
}  // namespace weightmesh::client
