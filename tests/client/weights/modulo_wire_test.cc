// Tests the wire formats mod8 and mod4 (cuda/arithmetic/modulo_wire.h), which send only the low
// bits of each weight: their bytes, their quantization units, and the checksum that shows when a
// peer is too far away to decode them.
//
// The receiver (*reader*) infers the high bits from its own weights. That works while the two
// differ by less than the *reach*, half of the *period* after which the codes repeat. A *range* is
// a run of up to 2,048 weights with one quantization step, its *unit*. A *whole* is a weight in
// units, rounded to an integer. A range's *check* sums the high bits of its wholes, each times a
// *key*. A wrong guess is a *miss*, and such a range must not be averaged (*mixed*).
#include "cuda/arithmetic/modulo_wire.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <deque>
#include <set>

#include "client/src/weights/fragment_plan.h"
#include "tests/client/weights/stream_replica.h"

namespace weightmesh::client {
namespace {

RangeHeader HeaderOf(const StreamReplica& replica, size_t range) {
  const size_t code_bytes = (replica.x.size() * WireBits(replica.model->wire) + 7) / 8;
  RangeHeader header;
  std::memcpy(&header, &replica.slot[AlignUp(code_bytes, 16) + 8 * range], sizeof header);
  return header;
}

TEST(ModuloWireTest, ABlockIsWhatTheHeaderDescribes) {
  for (const WireFormat wire : kModuloWires) {
    const size_t bits = WireBits(wire);
    const size_t row = 512 / bits;
    // A range ends with its tensor, and at each multiple of 2,048.
    const size_t bounds[] = {0, 333, 2048, 2601};
    const FragmentedModel model = MakeFragmentedModel({.tensors = {333, 2268}}, wire);
    std::mt19937 random(1);
    StreamReplica a(&model, 1, NoiseOf(model.parameters, 1, &random));
    AddNoise(0.01f, &random, a.x);
    a.Publish();
    std::vector<uint8_t> expected(model.arena.segments[0].padded_bytes);
    for (size_t range = 0; range < 3; ++range) {
      const float unit = UnitOfScale(HeaderOf(a, range).scale);
      // `scale` packs the high 22 bits of the range's first weight and 10 bits of the unit.
      RangeHeader header = {Fp32Bits(a.x[bounds[range]]) >> 10 << 10 | Fp32Bits(unit) >> 21, 0};
      for (size_t i = bounds[range]; i < bounds[range + 1]; ++i) {
        // The encoder rounds by adding the float 1.5 · 2^23, whose bits are 0x4b400000.
        const auto whole = static_cast<uint32_t>(std::lrint(a.x[i] * (1 / unit)) + 0x4b400000);
        // A whole row is 16 words of 32 bits, and weight i lies in word i % 16. The weights after
        // the last whole row lie in their order. `place` counts bits.
        const bool in_row = i < model.parameters / row * row;
        const size_t place = in_row ? i / row * 512 + i % 16 * 32 + i % row / 16 * bits : i * bits;
        expected[place / 8] |= static_cast<uint8_t>(whole % (1u << bits) << place % 8);
        header.check += (whole >> bits) * OddKey(i / 16 % 128) * OddKey(128 + i % 16);
      }
      const size_t offset = AlignUp((model.parameters * bits + 7) / 8, 16) + 8 * range;
      std::memcpy(&expected[offset], &header, sizeof header);
    }
    EXPECT_EQ(std::memcmp(expected.data(), a.slot.data(), expected.size()), 0);
  }
}

// ModuloUnit(wanted, largest weight) rounds up to 1, 1.25, 1.5 or 1.75 times a power of two. The
// result lies between 2^-58 and 2^124, and is at least 2^-21 times the largest weight.
TEST(ModuloWireTest, AUnitIsRoundedUpAndHasLimits) {
  EXPECT_EQ(ModuloUnit(1, 1), 1);
  EXPECT_EQ(ModuloUnit(1.01f, 1), 1.25f);
  EXPECT_EQ(ModuloUnit(1.8f, 1), 2);
  EXPECT_EQ(ModuloUnit(0, 1), 0x1p-21f);
  EXPECT_EQ(ModuloUnit(0, 0), 0x1p-58f);
  EXPECT_EQ(ModuloUnit(1e-42f, 1e-42f), 0x1p-58f);
  EXPECT_EQ(ModuloUnit(0, kLargestFp32), 0x1p107f);
  EXPECT_EQ(ModuloUnit(kLargestFp32, 1), 0x1p124f);
  EXPECT_EQ(UnitOfScale(ModuloScale(0x1.cp-30f, -0.7f)), 0x1.cp-30f);
}

TEST(ModuloWireTest, TheReaderTakesTheNearestWhole) {
  // The unit is 0.5.
  const ModuloGrid grid = GridOfScale(ModuloScale(0.5f, 0));
  for (const uint32_t bits : {4u, 8u}) {
    const float reach = 0.5f * static_cast<float>(1u << (bits - 1));
    for (const float source : {-1000.5f, 0.0f, 3.0f, 70000.5f}) {
      const uint32_t whole = WholeOf(grid, source);
      const uint32_t code = whole % (1u << bits);
      EXPECT_EQ(2 * HalfValueOf(grid, whole), source);
      for (const float side : {-1.0f, 1.0f}) {
        EXPECT_EQ(NearestWhole(grid, bits, code, source + side * (reach - 0.1f)), whole);
        EXPECT_NE(NearestWhole(grid, bits, code, source + side * (reach + 0.1f)), whole);
      }
    }
  }
}

// This ensures that two misses by one period never cancel in the check, whatever their signs.
TEST(ModuloWireTest, NoTwoKeysAreEqualOrOpposite) {
  std::set<uint32_t> keys;
  uint32_t sum = 0;
  for (uint32_t i = 0; i < kStreamRangeParameters; ++i) {
    // With 4 low bits, the whole 16 has the high bits 1, so its term is the bare key.
    const uint32_t key = CheckTerm(4, i, 16);
    EXPECT_EQ(key % 2, 1u);
    EXPECT_TRUE(keys.insert(key).second && keys.insert(0 - key).second) << i;
    sum += key;
  }
  // A shift of all weights by fewer than 2^18 periods changes the check, too.
  EXPECT_NE(sum % (1u << 14), 0u);
}

TEST(ModuloWireTest, ARangeOutOfReachIsNeverMixed) {
  for (const WireFormat wire : kModuloWires) {
    const FragmentedModel model = MakeFragmentedModel({.tensors = {4096}}, wire);
    std::mt19937 random(2);
    const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
    StreamReplica b(&model, 2, start);
    for (float& value : b.x) value += 0.001f;
    b.Publish();
    const float period =
        UnitOfScale(HeaderOf(b, 0).scale) * static_cast<float>(1u << WireBits(wire));
    for (size_t trial = 0; trial < 300; ++trial) {
      // Two misses in opposite directions, also in one vector lane or row, or else a single very
      // large one. All lie in the first range. The second range is still averaged with b's, which
      // is 0.001 higher.
      std::vector<float> own = start;
      const size_t first = random() % 1024;
      const size_t apart[] = {1, 16, 128, 1 + random() % 1000};
      own[first] += trial % 5 == 4 ? std::ldexp(-1.0f, static_cast<int>(trial % 128)) - 9 : period;
      if (trial % 5 != 4) own[first + apart[trial % 5]] -= period;
      StreamReplica a(&model, 1, own);
      a.Publish();
      const ReachCount reach = a.Apply({&b});
      ASSERT_EQ(reach.parameters, 4096u);
      ASSERT_EQ(reach.out_of_reach, 2048u);
      ASSERT_EQ(a.results[0].outcome, Outcome::kArrived);
      ASSERT_TRUE(HaveEqualBits({a.x.data(), 2048}, {own.data(), 2048}));
      ASSERT_NEAR(a.x[3000], own[3000] + 0.0005f, 0.0002f);
    }
  }
}

// Peer number `far` of `count` is out of reach. With `far` = `count`, none is.
void ExpectTheMeanWithout(const FragmentedModel& model, const Kernels* kernels, size_t count,
                          size_t far) {
  std::mt19937 random(9);
  const std::vector<float> start = NoiseOf(model.parameters, 1, &random);
  StreamReplica own(&model, 1, start, kernels);
  AddNoise(0.02f, &random, own.x);
  own.Publish();
  std::vector<float> expected = own.x;
  std::deque<StreamReplica> replicas;
  std::vector<const StreamReplica*> peers;
  for (size_t nth = 0; nth < count; ++nth) {
    StreamReplica& peer = replicas.emplace_back(
        &model, 2 + nth, nth == far ? NoiseOf(model.parameters, 100, &random) : start, kernels);
    AddNoise(0.01f * static_cast<float>(nth + 1), &random, peer.x);
    peer.Publish();
    peers.push_back(&peer);
    for (size_t i = 0; nth != far && i < start.size(); ++i) {
      expected[i] += (peer.x[i] - own.x[i]) / static_cast<float>(count + 1);
    }
  }
  EXPECT_EQ(own.Apply(peers).out_of_reach, far < count ? model.parameters : 0);
  const float error = model.wire == WireFormat::kMod4 ? 0.008f : 0.002f;
  for (size_t i = 0; i < start.size(); ++i) ASSERT_NEAR(own.x[i], expected[i], error) << i;
}

TEST(ModuloWireTest, AnyNumberOfPeersIsMixedWithoutOneThatIsOutOfReach) {
  for (const WireFormat wire : kModuloWires) {
    FragmentedModel model = MakeFragmentedModel({.tensors = {300, 3001}}, wire);
    model.arena =
        MakeArenaLayout({0, model.parameters}, wire, /*slots=*/1, /*control_bytes=*/0, kPeersMax);
    for (const Kernels* kernels : RunnableKernels()) {
      for (size_t count = 1; count <= kPeersMax; ++count) {
        for (size_t far = 0; far <= count; ++far) {
          SCOPED_TRACE(testing::Message() << kernels->target << ", " << far << " of " << count);
          ExpectTheMeanWithout(model, kernels, count, far);
        }
      }
    }
  }
}

// The tensor is like an attention mask, filled with the most negative float.
TEST(ModuloWireTest, AMaskStaysFiniteWhenUnitsDiffer) {
  for (const WireFormat wire : kModuloWires) {
    const FragmentedModel model = MakeFragmentedModel({.tensors = {200}}, wire);
    const std::vector<float> mask(200, -kLargestFp32);
    StreamReplica a(&model, 1, mask), b(&model, 2, mask);
    for (int round = 0; round < 8; ++round) {
      b.x[0] *= 0.9f;
      a.Publish();
      b.Publish();
      a.Apply({&b}, kUsualOuterStep);
      b.Apply({&a}, kUsualOuterStep);
      for (const float value : a.x) ASSERT_TRUE(std::isfinite(value));
      for (const float value : b.s()) ASSERT_TRUE(std::isfinite(value));
    }
  }
}

TEST(ModuloWireTest, ATensorDoesNotCoarsenItsNeighbours) {
  for (const WireFormat wire : kModuloWires) {
    const FragmentedModel model =
        MakeFragmentedModel({.tensors = {100, 100, 100}, .statistics = {2}}, wire);
    std::vector<float> start(300, 0.5f);
    start[0] = -3e38f;
    StreamReplica a(&model, 1, start);
    a.x[150] += 1e-4f;
    a.x[250] += 1000;
    a.Publish();
    EXPECT_LT(UnitOfScale(HeaderOf(a, 1).scale), 1e-4f);
  }
}

TEST(ModuloWireTest, EveryBlockHasRoomForItsHeaders) {
  for (const WireFormat wire : {WireFormat::kInt8, WireFormat::kMod8, WireFormat::kMod4}) {
    for (const uint64_t tensors : {1, 330, 331, 661, 662, 1323, 21163, 42326, 50000}) {
      const FragmentedModel model =
          MakeFragmentedModel({.tensors = std::vector<uint64_t>(tensors, 3)}, wire);
      const FragmentPlan plan = PlanFragments(model)[0];
      for (const Block& block : plan.blocks) {
        EXPECT_GE(block.headers * 8, block.parameters * WireBits(wire));
        EXPECT_LE(block.headers + block.ranges * sizeof(RangeHeader), block.bytes);
        EXPECT_LE(block.ranges, kInt8RangesMax);
      }
      for (const StreamRange& range : plan.ranges) {
        EXPECT_LE(range.first % kStreamRangeParameters + range.parameters, kStreamRangeParameters);
      }
    }
  }
}

}  // namespace
}  // namespace weightmesh::client
