// The wire format int8: every CPU target gives the bits of the plain code, and no weight spoils
// another one.
#include <gtest/gtest.h>

#include <cmath>
#include <cstring>
#include <limits>
#include <random>

#include "client/src/weights/segment_passes.h"
#include "tests/client/test_model.h"
#include "tests/client/weights/plain_int8.h"

namespace weightmesh::client::int8_test {
namespace {

constexpr float kLargest = std::numeric_limits<float>::max();
constexpr float kInfinity = std::numeric_limits<float>::infinity();
constexpr float kNan = std::numeric_limits<float>::quiet_NaN();
constexpr SealKey KeyOf(uint64_t replica, uint64_t segment) { return {replica, 17, 4, segment}; }

std::vector<std::byte> Publish(const ModelLayout& layout, const Kernels& kernels, uint64_t replica,
                               TestModel* model) {
  std::vector<std::byte> slot(layout.arena.snapshot_bytes, std::byte{0x5a});
  for (size_t segment = 0; segment < layout.arena.segments.size(); ++segment) {
    PublishSegment(layout, kernels, KeyOf(replica, segment), model->Pointers().data(), slot.data());
  }
  return slot;
}

// Q(x) of all weights, as a joining replica gets them.
std::vector<float> ValuesIn(const std::vector<std::byte>& slot, const ModelLayout& layout,
                            const Kernels& kernels, TestModel model) {
  for (size_t segment = 0; segment < layout.arena.segments.size(); ++segment) {
    CopySegment(layout, kernels, segment, slot.data(), model.Pointers().data());
  }
  return model.Flat();
}

// Q(x) of the weights of one small tensor, the same on every target.
std::vector<float> RoundTrip(const std::vector<float>& weights) {
  TestModel model({weights.size()}, 1);
  model.tensors[0] = weights;
  const ModelLayout layout = model.Layout({0, weights.size()}, WireFormat::kInt8);
  std::vector<std::vector<float>> values;
  for (const Kernels* kernels : RunnableKernels()) {
    const std::vector<std::byte> slot = Publish(layout, *kernels, 1, &model);
    EXPECT_EQ(slot, Publish(layout, *RunnableKernels().front(), 1, &model)) << kernels->target;
    values.push_back(ValuesIn(slot, layout, *kernels, model));
    EXPECT_EQ(values.back(), values.front()) << kernels->target;
  }
  return values.front();
}

std::vector<float> Normal(size_t count, float mean, float deviation, uint64_t seed) {
  std::mt19937_64 random(seed);
  std::normal_distribution<float> normal(mean, deviation);
  std::vector<float> weights(count);
  for (float& weight : weights) weight = normal(random);
  return weights;
}

TEST(Int8, TheErrorIsAtMostHalfAStep) {
  for (const float deviation : {1e-42f, 1e-37f, 1e-20f, 0.02f, 1.0f, 1e30f, 5e37f}) {
    for (const float mean : {0.0f, 1.0f, -1000.0f}) {
      if (std::abs(mean * deviation) > 1e38f) continue;
      for (const size_t count : {1, 2, 15, 16, 17, 100, 4095, 4096}) {
        const std::vector<float> weights = Normal(count, mean * deviation, deviation, count);
        const PlainRange range = PlainRangeOf(weights.data(), count);
        const auto [low, high] = std::minmax_element(weights.begin(), weights.end());
        const double width = double{*high} - *low;
        ASSERT_LE(range.step, std::max({width / 126, 1.2e-7 * std::abs(double{*high}),
                                        1.2e-7 * std::abs(double{*low}), 0x1p-126}));
        const std::vector<float> values = RoundTrip(weights);
        for (size_t i = 0; i < count; ++i) {
          ASSERT_LE(std::abs(double{values[i]} - weights[i]), 0.50001 * range.step)
              << weights[i] << " from " << *low << " to " << *high;
          ASSERT_EQ(values[i], range.ValueOf(weights[i]));
        }
      }
    }
  }
}

TEST(Int8, EqualWeightsAndZerosKeepTheirValue) {
  for (const float value : {0.0f, 1.0f, -0.1f, 3.14159274f, 1e-30f, kLargest, -kLargest}) {
    const std::vector<float> weights(100, value);
    EXPECT_EQ(RoundTrip(weights), weights);
  }
  std::vector<float> sparse = Normal(4096, 0.3f, 1, 1);
  for (size_t i = 0; i < sparse.size(); i += 2) sparse[i] = 0;
  const std::vector<float> values = RoundTrip(sparse);
  for (size_t i = 0; i < sparse.size(); i += 2) ASSERT_EQ(values[i], 0);
}

TEST(Int8, WhatIsFiniteStaysFinite) {
  for (const std::vector<float>& weights : {std::vector<float>{-kLargest, kLargest},
                                            {0, kLargest},
                                            {-kLargest, 0, 0.99f * kLargest},
                                            {-0.99f * kLargest, kLargest},
                                            {0.98f * kLargest, kLargest, 1}}) {
    const std::vector<float> values = RoundTrip(weights);
    for (size_t i = 0; i < weights.size(); ++i) {
      ASSERT_TRUE(std::isfinite(values[i])) << weights[i];
      ASSERT_NEAR(values[i] / kLargest, weights[i] / kLargest, 0.016);
    }
  }
}

// Replicas whose ranges differ a little must not differ by rounding, or they would never agree.
TEST(Int8, SimilarReplicasRoundEqualWeightsToEqualValues) {
  std::vector<float> weights = Normal(4000, 0, 1, 1);
  const std::vector<float> values = RoundTrip(weights);
  auto highest = std::max_element(weights.begin(), weights.end());
  const size_t changed = highest - weights.begin();
  *highest *= 1.05f;
  const std::vector<float> others = RoundTrip(weights);
  for (size_t i = 0; i < weights.size(); ++i) {
    if (i == changed) continue;
    ASSERT_EQ(values[i], others[i]) << i;
  }
}

TEST(Int8, NanAndInfinityAreMarkedAndSpoilNoOtherWeight) {
  for (const float poison : {kNan, -kNan, kInfinity, -kInfinity}) {
    const std::vector<float> good = Normal(1000, 0, 1, 1);
    TestModel own({1000}, 1);
    own.tensors[0] = good;
    own.tensors[0][500] = poison;
    const ModelLayout layout = own.Layout({0, 1000}, WireFormat::kInt8);
    const std::vector<std::byte> slot = Publish(layout, BestKernels(), 1, &own);
    EXPECT_EQ(VerifySegment(layout, BestKernels(), KeyOf(1, 0), slot.data()).outcome,
              Outcome::kRefused);
    // As the own term it leaves the other weights as they are.
    TestModel peer({1000}, 1);
    peer.tensors[0] = good;
    const std::vector<std::byte> inbox = Publish(layout, BestKernels(), 2, &peer);
    const SegmentMix mix = MixSegment(layout, BestKernels(), KeyOf(2, 0), 0.5f, inbox.data(),
                                      slot.data(), own.Pointers().data());
    EXPECT_EQ(mix.outcome, Outcome::kArrived);
    for (size_t i = 0; i < good.size(); ++i) {
      if (i == 500) continue;
      ASSERT_NEAR(own.tensors[0][i], good[i], 1e-6) << i;
    }
    EXPECT_FALSE(std::isfinite(own.tensors[0][500]));
  }
  RoundTrip({kNan, kNan, kInfinity});  // equal on every target
}

// A bias or a norm beside a large tensor keeps its precision.
TEST(Int8, EveryTensorHasItsOwnRanges) {
  TestModel model({3000, 7, 5000, 1}, 1);
  model.tensors[0] = Normal(3000, 0, 100, 1);
  model.tensors[1] = Normal(7, 0, 1e-3f, 2);
  model.tensors[2] = Normal(5000, 0, 1e6f, 3);
  model.tensors[3] = {1e-9f};
  const ModelLayout layout = model.Layout({0, 8008}, WireFormat::kInt8);
  const std::vector<float> flat = model.Flat();
  const std::vector<float> values =
      ValuesIn(Publish(layout, BestKernels(), 1, &model), layout, BestKernels(), model);
  EXPECT_EQ(values, PlainInt8(model.tensor_parameters, {0, 8008}, flat));
  for (size_t i = 3000; i < 3007; ++i) ASSERT_NEAR(values[i], flat[i], 2e-5);
  EXPECT_EQ(values.back(), 1e-9f);
}

// A block has room for at least 4 ranges in each KiB.
TEST(Int8, VerySmallTensorsShareRanges) {
  TestModel model(std::vector<uint64_t>(70'000, 1), 1);
  const ModelLayout layout = model.Layout({0, 100, 70'000}, WireFormat::kInt8);
  const std::vector<float> flat = model.Flat();
  for (const Kernels* kernels : RunnableKernels()) {
    const std::vector<float> values =
        ValuesIn(Publish(layout, *kernels, 1, &model), layout, *kernels, model);
    for (size_t i = 0; i < flat.size(); ++i) ASSERT_NEAR(values[i], flat[i], 1.0 / 127) << i;
  }
}

// The result is that of mixing Q(x) in fp32, bit for bit.
TEST(Int8, MixesAsThePlainCodeDoes) {
  for (const uint64_t first : {1, 2, 15, 16, 17, 4099}) {
    const std::vector<uint64_t> sizes = {first, 63'488, 2 * 63'488 - 3, 5000 - first, 1};
    for (const Kernels* kernels : RunnableKernels()) {
      SCOPED_TRACE(kernels->target);
      TestModel own(sizes, 1);
      TestModel peer(sizes, 1000);
      const std::vector<uint64_t> bounds = {0, 2 * 63'488 + 5, own.Parameters() - 7,
                                            own.Parameters()};
      const ModelLayout layout = own.Layout(bounds, WireFormat::kInt8);
      const std::vector<std::byte> slot = Publish(layout, *kernels, 1, &own);
      const std::vector<std::byte> inbox = Publish(layout, *kernels, 2, &peer);
      std::vector<float> expected = own.Flat();
      const std::vector<float> own_values = PlainInt8(sizes, bounds, expected);
      const std::vector<float> peer_values = PlainInt8(sizes, bounds, peer.Flat());
      for (size_t segment = 0; segment + 1 < bounds.size(); ++segment) {
        const uint64_t begin = bounds[segment];
        const double sum =
            MixWeights(WireFormat::kFp32, 0.3f, &peer_values[begin], &own_values[begin],
                       bounds[segment + 1] - begin, &expected[begin]);
        const SegmentMix mix = MixSegment(layout, *kernels, KeyOf(2, segment), 0.3f, inbox.data(),
                                          slot.data(), own.Pointers().data());
        ASSERT_EQ(mix.outcome, Outcome::kArrived);
        ASSERT_EQ(mix.difference_squared, sum);
      }
      ASSERT_EQ(own.Flat(), expected);
    }
  }
}

// The variance of a dead channel is far below one step of the others. It must neither become 0 nor
// negative, and all replicas together keep its value.
TEST(Int8, AStatisticStaysBetweenItsValueAndThePeers) {
  for (const Kernels* kernels : RunnableKernels()) {
    TestModel own({99}, 1);
    TestModel peer({99}, 2);
    for (size_t i = 0; i < 99; ++i) {
      own.tensors[0][i] = std::exp(0.2f * static_cast<float>(i) - 10);
      peer.tensors[0][i] = own.tensors[0][i] * (i % 2 == 0 ? 1.3f : 0.8f);
    }
    ModelLayout layout = own.Layout({0, 99}, WireFormat::kInt8);
    layout.is_statistic = {true};
    const std::vector<std::byte> inbox = Publish(layout, *kernels, 2, &peer);
    const std::vector<float> before = own.tensors[0];
    for (int round = 0; round < 40; ++round) {
      MixSegment(layout, *kernels, KeyOf(2, 0), 0.5f, inbox.data(), nullptr, own.Pointers().data());
    }
    const PlainRange range = PlainRangeOf(peer.tensors[0].data(), 99);
    for (size_t i = 0; i < 99; ++i) {
      const auto [low, high] = std::minmax(before[i], peer.tensors[0][i]);
      ASSERT_GE(own.tensors[0][i], low * 0.99999f) << i;
      ASSERT_LE(own.tensors[0][i], high * 1.00001f) << i;
      ASSERT_NEAR(own.tensors[0][i], peer.tensors[0][i], 1.00001 * range.step) << i;
    }
  }
}

// Also of the ranges.
TEST(Int8, EveryFlippedBitIsCaught) {
  TestModel model({900, 30}, 1);
  const ModelLayout layout = model.Layout({0, 930}, WireFormat::kInt8);
  std::vector<std::byte> inbox = Publish(layout, BestKernels(), 2, &model);
  for (uint64_t bit = 0; bit < 8 * layout.arena.segments[0].total_bytes; ++bit) {
    inbox[bit / 8] ^= std::byte{1} << bit % 8;
    ASSERT_EQ(VerifySegment(layout, BestKernels(), KeyOf(2, 0), inbox.data()).outcome,
              Outcome::kCorrupt)
        << bit;
    inbox[bit / 8] ^= std::byte{1} << bit % 8;
  }
}

TEST(Int8, TakesALittleMoreThanOneByteForEachWeight) {
  const TestModel model({10'000'000}, 1);
  const uint64_t bytes =
      model.Layout({0, 10'000'000}, WireFormat::kInt8).arena.segments[0].total_bytes;
  EXPECT_GT(bytes, 10'300'000u);
  EXPECT_LT(bytes, 10'330'000u);
}

}  // namespace
}  // namespace weightmesh::client::int8_test
