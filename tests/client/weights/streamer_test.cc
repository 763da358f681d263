// Tests the CPU's Streamer, which publishes and averages one *fragment* of a model: the part that
// one round syncs. In every wire (number) format it must follow the formulas below, give equal bits
// on all instruction sets, and never average damaged data in.
//
// Publish encodes the weights x into a buffer, the `slot`, and Apply averages (*mixes*) them with
// the peers' slots. With y the weights as published, Q the wire's rounding, s the outer optimizer's
// buffer, and `rate`, `lead` and `replaces` from the OuterStep:
//
//   w = y + (sum over the peers of Q(y_peer) - Q(y)) / (peers + 1);   e = w - s;   s += rate · e
//   x = w + lead · e if `replaces`, and otherwise x += (w + lead · e) - y
//
// The default OuterStep only averages. A new replica has s = x. A *statistic* is a buffer such as
// batch norm's running variance, and gets no outer step. The formats mod8 and mod4 send only low
// bits, so they cannot decode a peer's weight that is too far away (*out of reach*).
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "client/src/weights/fragment_plan.h"
#include "client/src/weights/host_processor.h"
#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client {
namespace {

TEST(StreamerTest, AveragesThreeReplicas) {
  for (const WireFormat wire : kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    const FragmentedModel model = MakeFragmentedModel(
        {.tensors = {5, 0, 300000, 77, 9000}, .statistics = {3}, .fragments = 2, .segments = 1},
        wire);
    std::mt19937 random(1);
    const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
    StreamReplica a(&model, 1, start), b(&model, 2, start), c(&model, 3, start);
    for (StreamReplica* replica : {&a, &b, &c}) AddNoise(0.1f, &random, replica->x);
    const std::vector<float> before = a.x;
    for (uint32_t fragment = 0; fragment < 2; ++fragment) {
      for (StreamReplica* replica : {&a, &b, &c}) EXPECT_TRUE(replica->Publish(fragment).is_finite);
      const ReachCount reach = a.Apply({&b, &c});
      // Half of the model has come from each of two peers.
      EXPECT_EQ(reach.parameters, model.parameters);
      EXPECT_EQ(reach.out_of_reach, 0u);
    }
    const float error = wire == WireFormat::kFp32   ? 1e-6f
                        : wire == WireFormat::kMod4 ? 0.04f
                                                    : 0.015f;
    for (size_t i = 0; i < model.parameters; ++i) {
      ASSERT_NEAR(a.x[i], (before[i] + b.x[i] + c.x[i]) / 3, error) << i;
      ASSERT_NEAR(a.s()[i], a.x[i], 1e-6) << i;
    }
  }
}

// An independent reference for Q(y) of the last published fragment, computed in doubles. Only the
// quantization steps come from the slot, which has a header for each *range* of weights.
std::vector<float> PlainRounding(const StreamReplica& replica, const FragmentPlan& plan) {
  std::vector<float> rounded;
  for (const Block& block : plan.blocks) {
    for (size_t k = 0; k < block.ranges; ++k) {
      const StreamRange& range = plan.ranges[block.first_range + k];
      RangeHeader header = {};
      if (WireBits(replica.model->wire) <= 8) {
        std::memcpy(&header, &replica.slot[block.data + block.headers + 8 * k], sizeof header);
      }
      for (uint32_t i = 0; i < range.parameters; ++i) {
        const float y = replica.x[plan.begin + rounded.size()];
        double value = y;
        if (replica.model->wire == WireFormat::kBf16) {
          int exponent = 0;
          const double mantissa = std::frexp(value, &exponent);
          value = std::ldexp(std::nearbyint(mantissa * 256), exponent - 8);
        } else if (replica.model->wire == WireFormat::kInt8) {
          const auto [base, step] = Int8RangeOf(header);
          value = base + std::nearbyint((y - base) / step) * step;
        } else if (IsModulo(replica.model->wire)) {
          const float unit = UnitOfScale(header.scale);
          value = std::nearbyint(y * (1 / unit)) * double{unit};
        }
        rounded.push_back(static_cast<float>(value));
      }
    }
  }
  return rounded;
}

// Plays one round of `fragment` for `a`, and compares the result with the formulas above.
void ExpectPlainRound(uint32_t fragment, const OuterStep& outer, std::mt19937* random,
                      StreamReplica* a, StreamReplica* b, StreamReplica* c) {
  const FragmentedModel& model = *a->model;
  const FragmentPlan plan = PlanFragments(model)[fragment];
  const double moved = a->Publish(fragment).squared;
  b->Publish(fragment);
  c->Publish(fragment);
  const std::vector<float> qa = PlainRounding(*a, plan);
  const std::vector<float> qb = PlainRounding(*b, plan);
  const std::vector<float> qc = PlainRounding(*c, plan);
  ASSERT_EQ(qa.size(), model.BeginOf(fragment + 1) - plan.begin);
  const std::vector<float> y = a->x;
  AddNoise(0.01f, random, a->x);
  std::vector<float> x = a->x;
  std::vector<float> s(a->s().begin(), a->s().end());
  ASSERT_EQ(a->Apply({b, c}, outer).out_of_reach, 0u);
  double moves = 0;
  double differences = 0;
  for (const StreamPiece& piece : plan.pieces) {
    for (uint32_t i = 0; i < piece.parameters; ++i) {
      const size_t k = plan.blocks[piece.block].first + piece.first + i;
      const size_t at = plan.begin + k;
      ASSERT_EQ(a->tensors[piece.tensor] + piece.offset + i, &a->x[at]);
      differences += std::pow(qb[k] - qa[k], 2) + std::pow(qc[k] - qa[k], 2);
      if (model.is_statistic[piece.tensor]) {
        s[at] = a->s()[at];
        x[at] = a->x[at];
        continue;
      }
      moves += std::pow(y[at] - s[at], 2);
      const double w = y[at] + (double{qb[k]} + qc[k] - 2.0 * qa[k]) / 3;
      const double kept = s[at];
      const double e = w - kept;
      s[at] = static_cast<float>(kept + outer.rate * e);
      x[at] = static_cast<float>(w + outer.lead * e + (outer.replaces ? 0 : x[at] - y[at]));
    }
  }
  for (size_t at = 0; at < model.parameters; ++at) {
    ASSERT_NEAR(a->x[at], x[at], 5e-7) << at;
    ASSERT_NEAR(a->s()[at], s[at], 5e-7) << at;
  }
  EXPECT_NEAR(moved, moves, 1e-4 * moves);
  double reported = 0;
  for (const SegmentMix& result : a->results) reported += result.difference_squared;
  EXPECT_NEAR(reported, differences, 1e-4 * differences);
}

TEST(StreamerTest, FollowsTheFormulasInEveryShape) {
  const OuterStep steps[] = {{},
                             kUsualOuterStep,
                             {.rate = 0.55f, .lead = 0.4f, .replaces = false},
                             {.rate = 1, .lead = 0, .replaces = true},
                             {.rate = 0.25f, .lead = 0.2f}};
  std::mt19937 random(2);
  size_t rounds = 0;
  for (const WireFormat wire : kStreamWires) {
    for (const StreamShape& shape : AwkwardShapes()) {
      const FragmentedModel model = MakeFragmentedModel(shape, wire);
      SCOPED_TRACE(testing::Message()
                   << "wire " << static_cast<int>(wire) << ", parameters " << model.parameters);
      const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
      for (uint32_t fragment = 0; fragment < shape.fragments; ++fragment) {
        StreamReplica a(&model, 1, start), b(&model, 2, start), c(&model, 3, start);
        // The moves have a similar size in every tensor, so that mod8 and mod4 can decode all
        // weights.
        for (size_t i = 0; i < model.parameters; ++i) {
          a.x[i] += 0.02f;
          b.x[i] -= 0.02f;
          c.x[i] += i % 2 == 0 ? 0.025f : -0.025f;
        }
        for (StreamReplica* replica : {&a, &b, &c}) AddNoise(0.002f, &random, replica->x);
        ExpectPlainRound(fragment, steps[rounds++ % std::size(steps)], &random, &a, &b, &c);
      }
    }
  }
}

// Returns the bytes of the slots, the weights, s and the sums after a few rounds.
std::vector<std::byte> AllBitsOfARun(const FragmentedModel& model, const Kernels* kernels,
                                     uint32_t threads) {
  std::vector<std::byte> bits;
  const auto keep = [&](auto values) {
    const std::span<const std::byte> bytes = std::as_bytes(values);
    bits.insert(bits.end(), bytes.begin(), bytes.end());
  };
  std::mt19937 random(3);
  const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
  StreamReplica a(&model, 1, start, kernels, threads), b(&model, 2, start, kernels, threads);
  for (uint32_t round = 0; round < 3; ++round) {
    for (StreamReplica* replica : {&a, &b}) {
      AddNoise(0.01f, &random, replica->x);
      const Move move = replica->Publish(round % model.fragments);
      keep(std::span(&move.squared, 1));
    }
    a.Apply({&b}, kUsualOuterStep);
    b.Apply({&a}, {.rate = 0.55f, .lead = 0.4f, .replaces = false});
    keep(std::span(a.slot));
    keep(std::span(&a.results[0].difference_squared, 1));
  }
  keep(std::span(a.x));
  keep(b.s());
  return bits;
}

TEST(StreamerTest, AllTargetsAndAnyNumberOfThreadsGiveEqualBits) {
  for (const WireFormat wire : kStreamWires) {
    for (const StreamShape& shape : AwkwardShapes()) {
      const FragmentedModel model = MakeFragmentedModel(shape, wire);
      const std::vector<std::byte> expected = AllBitsOfARun(model, RunnableKernels()[0], 1);
      for (const Kernels* kernels : RunnableKernels()) {
        EXPECT_TRUE(AllBitsOfARun(model, kernels, 2) == expected)
            << kernels->target << ", wire " << static_cast<int>(wire) << ", " << model.parameters;
      }
    }
  }
}

// `step` applies the formulas to an array. A single weight always takes the scalar path, and a long
// array mostly takes the vectorized one.
TEST(StreamerTest, ALongStepGivesTheBitsOfSingleWeights) {
  constexpr float kInfinity = std::numeric_limits<float>::infinity();
  const float rare[] = {0.0f, -0.0f, 1e-42f, 3e38f, -kLargestFp32, kInfinity, std::nanf("")};
  const OuterStep steps[] = {{},
                             {.rate = 1, .lead = 0, .replaces = true},
                             {.rate = 0.55f, .lead = 0.4f, .replaces = true, .far = 0.3f},
                             {.rate = 0.25f, .lead = 0.2f},
                             {.low = -0.1f},
                             {.high = 0.1f},
                             {.floor = -0.1f},
                             {.ceiling = 0.1f}};
  // The fields are alpha (a peer's weight in the average), per_pull and the largest magnitude of a
  // result. `step` computes w = y - per_pull · pull, where `pull` is the sum of Q(y) - Q(y_peer).
  const StepFactors factors = {0.75f, 1.5f, kLargestFp32};
  constexpr size_t kCount = 100'003;
  std::mt19937 random(8);
  std::vector<float> inputs[4];
  for (std::vector<float>& values : inputs) values = NoiseOf(kCount, 1, &random);
  // Rare values in any subset of the inputs, with ordinary stretches between them.
  for (size_t i = 0; i < kCount; i += 1 + random() % 300) {
    for (std::vector<float>& values : inputs) {
      if (random() % 3 == 0) values[i] = rare[random() % std::size(rare)];
    }
  }
  const auto& [y, pull, old_s, old_x] = inputs;
  for (const Kernels* kernels : RunnableKernels()) {
    for (const OuterStep& outer : steps) {
      SCOPED_TRACE(testing::Message() << kernels->target << ", step " << &outer - steps);
      std::vector<float> s = old_s, x = old_x;
      kernels->step(factors, outer, y.data(), pull.data(), kCount, s.data(), x.data());
      const auto same = [](float a, float b) {
        return Fp32Bits(a) == Fp32Bits(b) || (std::isnan(a) && std::isnan(b));
      };
      for (size_t i = 0; i < kCount; ++i) {
        float single_s = old_s[i], single_x = old_x[i];
        kernels->step(factors, outer, &y[i], &pull[i], 1, &single_s, &single_x);
        ASSERT_TRUE(same(s[i], single_s) && same(x[i], single_x)) << i;
      }
    }
  }
}

TEST(StreamerTest, EqualReplicasKeepEveryBit) {
  const float values[] = {0.0f, -0.0f, 1e-42f, -1e-30f, 0.3f, -3e38f, -kLargestFp32, kLargestFp32};
  for (const WireFormat wire : kStreamWires) {
    // Each value in a tensor of its own, then all of them in a weight and in a statistic.
    std::vector<float> start(3000);
    for (size_t i = 0; i < start.size(); ++i) start[i] = values[i < 2400 ? i / 300 : i % 8];
    const FragmentedModel model =
        MakeFragmentedModel({.tensors = std::vector<uint64_t>(10, 300), .statistics = {9}}, wire);
    StreamReplica a(&model, 1, start), b(&model, 2, start);
    for (const OuterStep& outer : {OuterStep{}, kUsualOuterStep,
                                   OuterStep{.rate = 0.55f, .lead = 0.4f, .replaces = false}}) {
      EXPECT_TRUE(a.Publish().is_finite);
      b.Publish();
      EXPECT_EQ(a.Apply({&b}, outer).out_of_reach, 0u);
      b.Apply({&a}, outer);
      EXPECT_TRUE(HaveEqualBits(a.x, start)) << static_cast<int>(wire);
      EXPECT_TRUE(HaveEqualBits(a.s(), start)) << static_cast<int>(wire);
    }
  }
}

TEST(StreamerTest, ConservesTheMeanOfReplicasWithDifferentUnits) {
  for (const WireFormat wire : kStreamWires) {
    const FragmentedModel model = MakeFragmentedModel({.tensors = {5000}}, wire);
    std::mt19937 random(4);
    const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
    StreamReplica a(&model, 1, start), b(&model, 2, start), c(&model, 3, start);
    AddNoise(0.010f, &random, a.x);
    AddNoise(0.013f, &random, b.x);
    AddNoise(0.017f, &random, c.x);
    std::vector<float> sums(start.size());
    for (size_t i = 0; i < start.size(); ++i) sums[i] = a.x[i] + b.x[i] + c.x[i];
    for (StreamReplica* replica : {&a, &b, &c}) replica->Publish();
    ASSERT_EQ(a.Apply({&b}).out_of_reach + b.Apply({&c}).out_of_reach + c.Apply({&a}).out_of_reach,
              0u);
    for (size_t i = 0; i < start.size(); ++i) ASSERT_NEAR(a.x[i] + b.x[i] + c.x[i], sums[i], 1e-6);
  }
}

// A fragment travels in *segments*. Each consists of *blocks* with one checksum each, and has a
// *seal*, a word that identifies it. Here each of three segments has a whole block and one of 100
// weights. The test damages the first block of segment 0 and the seal of segment 1, and puts an
// infinity into segment 2. So only the 100 weights in the short block of segment 0 are averaged.
TEST(StreamerTest, MixesOnlyIntactBlocks) {
  for (const WireFormat wire : kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    const uint64_t block = BlockParameters(wire);
    const uint64_t segment = block + 100;
    const FragmentedModel model = MakeFragmentedModel(
        {.tensors = {3 * segment}, .statistics = {}, .fragments = 1, .segments = 3}, wire);
    const std::vector<float> zeros(model.parameters);
    StreamReplica a(&model, 1, zeros), b(&model, 2, zeros);
    std::fill(b.x.begin(), b.x.end(), 1.0f);
    b.x.back() = std::numeric_limits<float>::infinity();
    a.Publish();
    EXPECT_FALSE(b.Publish().is_finite);
    b.slot[model.arena.segments[0].offset + 77] ^= std::byte{4};
    b.slot[model.arena.segments[1].seal_offset + 6] ^= std::byte{4};
    EXPECT_EQ(a.Apply({&b}).parameters, 100u);
    EXPECT_EQ(a.results[0].outcome, Outcome::kCorrupt);
    EXPECT_EQ(a.results[0].blocks_bad, 1u);
    EXPECT_EQ(a.results[1].outcome, Outcome::kCorrupt);
    EXPECT_EQ(a.results[1].blocks_bad, 2u);
    EXPECT_EQ(a.results[2].outcome, Outcome::kRefused);
    for (size_t i = 0; i < model.parameters; ++i) {
      ASSERT_NEAR(a.x[i], i >= block && i < segment ? 0.5 : 0, 0.1) << i;
    }
    // A snapshot of another round is not taken for this one.
    a.Publish();
    ++b.key.round;
    EXPECT_EQ(a.Apply({&b}).parameters, 0u);
  }
}

TEST(StreamerTest, KeepsNanOutOfTheOuterBuffer) {
  for (const WireFormat wire : kStreamWires) {
    const FragmentedModel model = MakeFragmentedModel({.tensors = {3000}}, wire);
    const std::vector<float> ones(model.parameters, 1);
    StreamReplica a(&model, 1, ones), b(&model, 2, ones);
    a.x[5] = std::numeric_limits<float>::quiet_NaN();
    EXPECT_FALSE(a.Publish().is_finite);
    b.Publish();
    a.Apply({&b}, kUsualOuterStep);
    EXPECT_TRUE(std::isnan(a.x[5]));
    // Restore sets x = s.
    ASSERT_TRUE(a.streamer->Restore({a.tensors.data()}).ok());
    EXPECT_TRUE(HaveEqualBits(a.x, ones));
  }
}

TEST(StreamerTest, StatisticsStayBetween) {
  for (const WireFormat wire : kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    const FragmentedModel model = MakeFragmentedModel({.tensors = {3000}, .statistics = {0}}, wire);
    std::mt19937 random(6);
    // Variances between 1e-8 and 1.
    const auto variances = [&] {
      std::vector<float> values = NoiseOf(model.parameters, 8, &random);
      for (float& value : values) value = std::pow(10.0f, -std::abs(value));
      return values;
    };
    const std::vector<float> start = variances();
    StreamReplica a(&model, 1, start), b(&model, 2, start), c(&model, 3, start);
    for (StreamReplica* replica : {&a, &b, &c}) {
      std::ranges::copy(variances(), replica->x.begin());
      // `squared`, the sum of (y - s)², leaves statistics out.
      EXPECT_EQ(replica->Publish().squared, 0);
    }
    const std::vector<float> y = a.x;
    const std::vector<float> x = variances();
    std::ranges::copy(x, a.x.begin());
    EXPECT_EQ(a.Apply({&b, &c}, kUsualOuterStep).out_of_reach, 0u);
    const float error = wire == WireFormat::kMod4 ? 0.35f : 0.1f;
    for (size_t i = 0; i < y.size(); ++i) {
      const float w = a.s()[i];
      ASSERT_GE(w, std::min({y[i], b.x[i], c.x[i]}));
      ASSERT_LE(w, std::max({y[i], b.x[i], c.x[i]}));
      ASSERT_NEAR(w, (y[i] + b.x[i] + c.x[i]) / 3, error);
      ASSERT_EQ(a.x[i], std::clamp(x[i] + (w - y[i]), std::min(x[i], w), std::max(x[i], w)));
    }
  }
}

TEST(StreamerTest, PrunedWeightsStayZeroWheneverTheyWerePruned) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kMod8, WireFormat::kMod4}) {
    for (const OuterStep& outer : {OuterStep{}, kUsualOuterStep,
                                   OuterStep{.rate = 0.55f, .lead = 0.4f, .replaces = false}}) {
      const FragmentedModel model = MakeFragmentedModel({.tensors = {3001}}, wire);
      std::mt19937 random(7);
      const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
      StreamReplica a(&model, 1, start), b(&model, 2, start);
      // Prunes the first `rests` of every three weights.
      const auto train_and_prune = [&](size_t rests) {
        for (StreamReplica* replica : {&a, &b}) {
          for (size_t i = 0; i < start.size(); ++i) {
            if (replica->x[i] != 0) AddNoise(0.01f, &random, {&replica->x[i], 1});
            if (i % 3 < rests) replica->x[i] = 0;
          }
        }
      };
      train_and_prune(1);
      for (int round = 0; round < 3; ++round) {
        a.Publish();
        b.Publish();
        train_and_prune(round == 0 ? 2 : 0);
        a.Apply({&b}, outer);
        b.Apply({&a}, outer);
        for (size_t i = 0; i < start.size(); ++i) ASSERT_EQ(a.x[i] == 0, i % 3 < 2) << i;
      }
    }
  }
}

TEST(StreamerTest, EachTensorHasItsOwnStepAndLimits) {
  const FragmentedModel model =
      MakeFragmentedModel({.tensors = {1, 1, 1, 1, 1, 1}}, WireFormat::kFp32);
  StreamReplica a(&model, 1, std::vector<float>(6, 1)), b(&model, 2, a.x);
  std::ranges::fill(a.x, 2.0f);
  std::ranges::fill(b.x, 4.0f);
  a.Publish();
  b.Publish();
  std::ranges::fill(a.x, 2.25f);
  // s is 1, y is 2, w is 3 and e is 2, so a lead of 0.5 aims at 4. Since the publish, x has moved
  // by 0.25. The six tensors get:
  // 0. The plain average, plus that move: 3.25.
  // 1. The target, which replaces x: 4.
  // 2. The target plus the move, because a weight that has moved beyond `far` is not replaced.
  // 3. The limit `high`.
  // 4. w, because `high` limits only the momentum and not the average.
  // 5. The limit `ceiling`, which holds for the average, too.
  const OuterStep steps[] = {
      {},
      {.rate = 0.5f, .lead = 0.5f, .replaces = true},
      {.rate = 0.5f, .lead = 0.5f, .replaces = true, .far = 0.125f},
      {.rate = 0.5f, .lead = 0.5f, .replaces = true, .high = 3.5f},
      {.rate = 0.5f, .lead = 0.5f, .replaces = true, .high = 2.5f},
      {.rate = 0.5f, .lead = 0.5f, .replaces = true, .high = 2.5f, .ceiling = 2.5f}};
  a.ApplyEach({&b}, steps);
  EXPECT_EQ(a.x, (std::vector<float>{3.25f, 4, 4.25f, 3.5f, 3, 2.5f}));
}

TEST(StreamerTest, MeasuresAndSamplesEachTensorOfTheFragment) {
  const FragmentedModel model = MakeFragmentedModel(
      {.tensors = {5, 0, 40, 9001}, .statistics = {2}, .fragments = 2}, WireFormat::kMod4);
  StreamReplica a(&model, 1, std::vector<float>(model.parameters, -2));
  std::iota(a.x.begin(), a.x.end(), -2.0f);
  // Weight i is i - 2, and s is -2 everywhere. Tensor 3 begins at i = 45, and fragment 0 ends
  // inside it, at i = BeginOf(1) - 1. `low` and `high` are the extremes of a tensor within the
  // fragment, and `move` is its largest |y - s|.
  const Move move = a.Publish(0);
  const auto last = static_cast<float>(model.BeginOf(1) - 3);
  EXPECT_EQ(move.tensors[0].low, -2);
  EXPECT_EQ(move.tensors[0].high, 2);
  EXPECT_EQ(move.tensors[3].low, 43);
  EXPECT_EQ(move.tensors[3].high, last);
  EXPECT_EQ(move.tensors[3].move, last + 2);
  // Tensor 0 is sampled whole, and the empty tensor and the statistic not at all. The fragment's
  // 4,478 weights of tensor 3 are cut into 512 intervals of 8 or 9, with one sample from each.
  std::vector<float> samples(CountSamples(PartsOf(model, 0)));
  ASSERT_EQ(samples.size(), 5 + kPartSamplesMax);
  ASSERT_TRUE(a.streamer->Sample({a.tensors.data()}, samples.data()).ok());
  EXPECT_EQ(samples[4], 2);
  EXPECT_NEAR(samples[5], 47, 4);
  EXPECT_NEAR(samples.back(), last - 4, 4);
  EXPECT_EQ(std::ranges::adjacent_find(samples, std::greater_equal()), samples.end());
}

TEST(StreamerTest, ASecondPublishReplacesTheFirst) {
  const FragmentedModel model = MakeFragmentedModel({.tensors = {3000}}, WireFormat::kMod4);
  const std::vector<float> ones(model.parameters, 1);
  StreamReplica twice(&model, 1, ones), once(&model, 1, ones);
  twice.x[7] = 100;
  twice.Publish();
  twice.x[7] = once.x[7] = 1.5f;
  once.key = twice.key;
  twice.Publish();
  once.Publish();
  EXPECT_TRUE(twice.slot == once.slot);
}

TEST(StreamerTest, TheProcessorMakesOneAndCopiesValues) {
  const FragmentedModel model = MakeFragmentedModel({.tensors = {3}}, WireFormat::kMod8);
  const ModelLayout whole;
  HostProcessor processor(&whole, 1);
  std::unique_ptr<Streamer> streamer;
  ASSERT_TRUE(processor.MakeStreamer(&model, &streamer).ok());
  std::vector<float> x = {1, 2, 3};
  float* const tensor = x.data();
  ASSERT_TRUE(processor.Copy({&tensor}, tensor + 1, 2, streamer->outer_buffer()).ok());
  ASSERT_TRUE(streamer->Restore({&tensor}).ok());
  ASSERT_TRUE(processor.Copy({&tensor}, streamer->outer_buffer(), 1, tensor + 1).ok());
  EXPECT_EQ(x, (std::vector<float>{2, 2, 0}));
}

}  // namespace
}  // namespace weightmesh::client
