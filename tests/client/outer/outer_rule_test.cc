// Tests OuterRule, which chooses the outer optimizer's step for each tensor under fixed local
// steps. Seeded runs of one tensor check that it backs off when it overshoots, and leaves a
// script's edits alone.
//
// The *outer step* is the optimizer step, with momentum, that is applied to the averaged change of
// the weights, as in DiLoCo. With x the weights, y their published copy, w the average with the
// peers, and s the outer optimizer's buffer:
//
//   e = w - s;   s += rate · e;   x = w + lead · e,   where lead = momentum + rate - 1
//
// With `replaces`, that x overwrites the training done since the publish. Rate 1 with lead 0 only
// averages. The *full* step has rate 0.55 and momentum 0.85, so its lead is 0.40. A *turn* is the
// training between two syncs of the tensor.
#include "client/src/sync/outer/outer_rule.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <random>
#include <string>
#include <vector>

namespace weightmesh::client {
namespace {

constexpr uint32_t kSeeds = 20;
// The library chooses the step, the user gives the full one, or there is none. `has_begun` says
// that the warm-up phase is over.
constexpr OuterOptions kChosen = {.has_begun = true, .local_steps = 30, .rate = {}, .momentum = {}};
constexpr OuterOptions kGiven = {
    .has_begun = true, .local_steps = 30, .rate = 0.55, .momentum = 0.85};
constexpr OuterOptions kNone = {.has_begun = true, .local_steps = 30, .rate = 1, .momentum = 0};

// The factor by which `step` amplifies steady progress.
double GainOf(const OuterStep& step) { return step.rate / (step.rate - step.lead); }

// A tensor that an optimizer pulls to `best`, with noise. It has no peers, so the average w is y.
class Training {
 public:
  using Script = std::function<void(std::vector<float>*)>;

  // A turn covers the share `pull` of the way to `best`.
  Training(const OuterOptions& options, uint32_t seed, float pull, float noise)
      : options_(options), random_(seed), pull_(pull), noise_(noise) {
    rule_.Add("layer", kPartSamplesMax);
    for (float& value : x) value = Noise();
    best = s_ = after_last_sync_ = x;
  }

  // Trains for one turn, and returns the chosen outer step. The script `before` edits the weights
  // before they are published, and `in_flight` while the exchange is under way.
  OuterStep Turn(const Script& before = {}, const Script& in_flight = {}) {
    Train(0.9f);
    if (before) before(&x);
    const std::vector<float> y = x;
    Train(0.1f);
    if (in_flight) in_flight(&x);
    TensorMeasure measure = {std::ranges::min(y), std::ranges::max(y), 0};
    for (size_t i = 0; i < x.size(); ++i) {
      measure.move = std::max(measure.move, std::abs(y[i] - s_[i]));
    }
    const OuterStep step =
        rule_.Choose(0, options_, {after_last_sync_, y, x, measure, steps, is_trained});
    for (size_t i = 0; i < x.size(); ++i) {
      // The peers' difference (`pull`) is 0, so their factors of 0.5 have no effect.
      StepWeight({0.5f, 0.5f, kLargestFp32}, step, step.rate == 1, step.replaces != 0, y[i], 0,
                 &s_[i], &x[i]);
    }
    after_last_sync_ = x;
    if (const char* const warning = rule_.TakeWarning()) warnings.emplace_back(warning);
    return step;
  }

  OuterStep Turns(int count, const Script& each = {}) {
    for (int turn = 1; turn < count; ++turn) Turn(each, each);
    return Turn(each, each);
  }

  // The root mean square of x - `from`.
  double Distance(const std::vector<float>& from) const {
    double sum = 0;
    for (size_t i = 0; i < x.size(); ++i) sum += std::pow(x[i] - from[i], 2);
    return std::sqrt(sum / static_cast<double>(x.size()));
  }

  // Bell-shaped with a deviation of 1, and equal in every standard library.
  float Noise() {
    float sum = 0;
    for (int k = 0; k < 3; ++k) sum += static_cast<float>(random_() >> 8) * 0x1p-23f - 1;
    return sum;
  }

  std::vector<float> x = std::vector<float>(kPartSamplesMax);
  std::vector<float> best;
  uint64_t steps = 30;
  bool is_trained = true;
  bool is_paused = false;
  std::vector<std::string> warnings;

 private:
  void Train(float share) {
    for (size_t i = 0; i < x.size() && !is_paused; ++i) {
      x[i] += share * pull_ * (best[i] - x[i]) + std::sqrt(share) * noise_ * Noise();
    }
  }

  const OuterOptions options_;
  std::mt19937 random_;
  const float pull_;
  const float noise_;
  OuterRule rule_;
  std::vector<float> s_;
  std::vector<float> after_last_sync_;
};

// The second argument of OuterStepFor is the tensor's strength, from 0 (no momentum) to 1 (full).
TEST(OuterRuleTest, TheGainFollowsTheLocalStepsAndVanishesAtOne) {
  const OuterStep one =
      OuterStepFor({.has_begun = true, .local_steps = 1, .rate = {}, .momentum = {}}, 1);
  EXPECT_TRUE(one.rate == 1 && one.lead == 0 && one.replaces == 0);
  double last = 1;
  for (uint64_t steps = 2; steps <= 10; ++steps) {
    const double gain = GainOf(
        OuterStepFor({.has_begun = true, .local_steps = steps, .rate = {}, .momentum = {}}, 1));
    EXPECT_GT(gain, last) << steps;
    last = gain;
  }
  for (const uint64_t steps : {30u, 1000u}) {
    const OuterStep step =
        OuterStepFor({.has_begun = true, .local_steps = steps, .rate = {}, .momentum = {}}, 1);
    EXPECT_FLOAT_EQ(step.rate, 0.55f);
    EXPECT_FLOAT_EQ(step.lead, 0.40f);
  }
  EXPECT_EQ(OuterStepFor(kChosen, 0).lead, 0);
  EXPECT_EQ(OuterStepFor(kChosen, 0).replaces, 0u);
  EXPECT_EQ(
      OuterStepFor({.has_begun = false, .local_steps = 30, .rate = 0.55, .momentum = 0.85}, 1).rate,
      1);
}

TEST(OuterRuleTest, SlowProgressGetsTheFullStep) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training chosen(kChosen, seed, /*pull=*/0.01f, /*noise=*/0.005f),
        none(kNone, seed, /*pull=*/0.01f, /*noise=*/0.005f);
    for (Training* run : {&chosen, &none}) {
      for (float& value : run->best) value += run->Noise() / 2;
    }
    EXPECT_FLOAT_EQ(chosen.Turns(40).lead, 0.40f) << seed;
    none.Turns(40);
    EXPECT_LT(chosen.Distance(chosen.best), 0.5 * none.Distance(none.best)) << seed;
  }
}

TEST(OuterRuleTest, BacksOffIfTheMovesOpposeEachOther) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training chosen(kChosen, seed, /*pull=*/0.7f, /*noise=*/0.02f),
        given(kGiven, seed, /*pull=*/0.7f, /*noise=*/0.02f);
    EXPECT_LT(GainOf(chosen.Turns(30)), 2) << seed;
    EXPECT_FLOAT_EQ(given.Turns(30).lead, 0.40f);
    EXPECT_LT(chosen.Distance(chosen.best), 0.9 * given.Distance(given.best)) << seed;
    EXPECT_TRUE(chosen.warnings.empty());
    ASSERT_EQ(given.warnings.size(), 1u) << seed;
    EXPECT_NE(given.warnings[0].find("overshoots"), std::string::npos);
  }
}

TEST(OuterRuleTest, BacksOffIfTheMovesGrowAndComesBack) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training run(kChosen, seed, /*pull=*/0, /*noise=*/0.01f);
    const auto grow = [](std::vector<float>* x) {
      for (float& value : *x) value *= 1.1f;
    };
    EXPECT_EQ(run.Turns(8, grow).lead, 0) << seed;
    EXPECT_FLOAT_EQ(run.Turns(12).lead, 0.40f) << seed;
  }
}

TEST(OuterRuleTest, OrdinaryTrainingKeepsTheGivenValuesWithoutLimitsOrWords) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training run(kGiven, seed, /*pull=*/0.01f, /*noise=*/0.02f);
    for (int turn = 0; turn < 200; ++turn) {
      const OuterStep step = run.Turn();
      ASSERT_TRUE(step.rate == 0.55f && step.lead == 0.40f && step.replaces == 1) << seed;
      // `low` and `high` would limit the weights that the step produces.
      ASSERT_TRUE(step.low == -kLargestFp32 && step.high == kLargestFp32) << seed;
    }
    EXPECT_TRUE(run.warnings.empty()) << seed;
  }
}

// The first turn of a joiner counts all steps of the run so far.
TEST(OuterRuleTest, MoreLocalStepsAreNoJumpWhateverTheFirstTurnHad) {
  for (const uint64_t first : {2u, 10u, 500u}) {
    Training run(kChosen, /*seed=*/1, /*pull=*/0, /*noise=*/0);
    const auto train = [&run](float steps) {
      return [&run, steps](std::vector<float>* x) {
        for (size_t i = 0; i < x->size(); ++i) (*x)[i] += 0.01f * steps * run.best[i];
      };
    };
    run.steps = first;
    run.Turn(train(2));
    run.steps = 2;
    for (int turn = 0; turn < 5; ++turn) run.Turn(train(2));
    run.steps = 30;
    EXPECT_EQ(run.Turn(train(30)).rate, 0.55f) << first;
    EXPECT_TRUE(run.warnings.empty()) << first;
  }
}

// Checks that the first `checked` weights stay where the script's `change` has put them, apart from
// the training's noise. The seeds cover chosen and given steps, and a change before and during the
// exchange.
void ExpectChangeToStay(const Training::Script& change, size_t checked) {
  for (uint32_t seed = 0; seed < 4 * kSeeds; ++seed) {
    SCOPED_TRACE(seed);
    Training run(seed % 2 == 0 ? kChosen : kGiven, seed, /*pull=*/0, /*noise=*/0.002f);
    run.Turns(10);
    std::vector<float> changed;
    const Training::Script script = [&](std::vector<float>* x) {
      change(x);
      changed = *x;
    };
    seed % 4 < 2 ? run.Turn(script) : run.Turn({}, script);
    run.Turns(2);
    for (size_t i = 0; i < checked; ++i) ASSERT_NEAR(run.x[i], changed[i], 0.02) << i;
    ASSERT_EQ(run.warnings.size(), 1u);
    EXPECT_EQ(run.warnings[0].find("layer has changed"), 0u);
    EXPECT_FLOAT_EQ(run.Turns(15).lead, 0.40f);
  }
}

TEST(OuterRuleTest, AResetIsNeitherAmplifiedNorUndone) {
  ExpectChangeToStay([](std::vector<float>* x) { std::ranges::reverse(*x); }, kPartSamplesMax);
}

TEST(OuterRuleTest, NorIsAChangeOfOneWeight) {
  ExpectChangeToStay([](std::vector<float>* x) { x->front() += 1; }, 1);
}

TEST(OuterRuleTest, NorIsAShiftThatIsSmallBesideTheLargestWeight) {
  ExpectChangeToStay(
      [](std::vector<float>* x) {
        for (float& value : *x) value += 0.06f;
      },
      kPartSamplesMax);
}

TEST(OuterRuleTest, ASpikeOfTheOptimizerIsOnlyAveragedAndNoWarning) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training run(kChosen, seed, /*pull=*/0, /*noise=*/0.03f);
    run.Turns(10);
    const OuterStep step = run.Turn([&run](std::vector<float>* x) {
      for (float& value : *x) value += 0.15f * run.Noise();
    });
    EXPECT_EQ(step.rate, 1) << seed;
    EXPECT_TRUE(run.warnings.empty()) << seed;
  }
}

TEST(OuterRuleTest, WeightsStayWithinTheirClamp) {
  for (uint32_t seed = 0; seed < kSeeds; ++seed) {
    Training run(seed % 2 == 0 ? kChosen : kGiven, seed, /*pull=*/0.01f, /*noise=*/0.01f);
    for (float& value : run.best) value *= 3;
    const auto clamp = [](std::vector<float>* x) {
      for (float& value : *x) value = std::clamp(value, -0.5f, 1.0f);
    };
    for (int turn = 0; turn < 30; ++turn) {
      const OuterStep step = run.Turn(clamp, clamp);
      ASSERT_EQ(std::ranges::min(run.x), -0.5f) << seed;
      ASSERT_EQ(std::ranges::max(run.x), 1.0f) << seed;
      ASSERT_TRUE(turn < 10 || step.lead > 0) << seed;
    }
    // Once the script stops clamping, the step has no upper limit any more.
    EXPECT_EQ(run.Turns(3).high, kLargestFp32) << seed;
  }
}

TEST(OuterRuleTest, PositiveValuesStayPositive) {
  Training run(kChosen, /*seed=*/1, /*pull=*/0, /*noise=*/0);
  const auto shrink_one = [](std::vector<float>* x) {
    for (float& value : *x) value = std::abs(value);
    x->front() *= 0.3f;
  };
  run.Turns(10, [](std::vector<float>* x) {
    for (float& value : *x) value = std::abs(value) * 1.001f;
  });
  for (int turn = 0; turn < 10; ++turn) {
    run.Turn(shrink_one);
    ASSERT_GT(run.x.front(), 0) << turn;
  }
}

TEST(OuterRuleTest, ATensorThatIsNotTrainedHasNoOuterStep) {
  Training paused(kGiven, /*seed=*/1, /*pull=*/0.01f, /*noise=*/0.01f),
      untrained(kGiven, /*seed=*/1, /*pull=*/0.01f, /*noise=*/0.01f);
  paused.Turns(10);
  paused.is_paused = true;
  const std::vector<float> before = paused.x;
  paused.Turns(5);
  EXPECT_EQ(paused.x, before);
  untrained.is_trained = false;
  EXPECT_EQ(untrained.Turns(10).lead, 0);
}

}  // namespace
}  // namespace weightmesh::client
