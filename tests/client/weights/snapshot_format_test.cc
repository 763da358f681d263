// Compares the snapshot format with reference vectors, which were computed from its description
// with xxhash.h alone. They change only with the versions of proto/attach.h, proto/wire.h and the
// peer protocol.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <numeric>

#include "client/src/weights/segment_passes.h"
#include "client/src/weights/weights_digest.h"
#include "proto/segment_seal.h"
#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTail = 300;  // parameters beyond a whole block of fp32
constexpr SealKey kKey = {0x0123456789abcdef, 0xfedcba9876543210, 7, 1};

// One small segment, then one with the values 0, 1, 2, …
TestModel Counting() {
  TestModel model({5, kBlockBytes / 4 + kTail}, 1);
  std::iota(model.tensors[1].begin(), model.tensors[1].end(), 0.0f);
  return model;
}

std::vector<uint64_t> BoundsOf(const TestModel& model) { return {0, 5, model.Parameters()}; }

uint64_t WordAt(const std::vector<std::byte>& bytes, uint64_t offset) {
  uint64_t word;
  std::memcpy(&word, bytes.data() + offset, sizeof word);
  return word;
}

// Publishes segment 1 into memory that was not zero.
std::vector<std::byte> Published(const ModelLayout& layout, const Kernels& kernels,
                                 TestModel* model) {
  std::vector<std::byte> slot(layout.arena.snapshot_bytes, std::byte{0xff});
  PublishSegment(layout, kernels, kKey, model->Pointers().data(), slot.data());
  return slot;
}

TEST(SnapshotFormat, SegmentsArePaddedToWholeSumsOfTheHash) {
  const TestModel model = Counting();
  const ArenaLayout layout = model.Layout(BoundsOf(model), WireFormat::kFp32).arena;
  const SegmentPlace& small = layout.segments[0];
  EXPECT_EQ(small.data_bytes, 20u);
  EXPECT_EQ(small.padded_bytes, 1024u);
  EXPECT_EQ(small.seal_offset, 1024u);
  EXPECT_EQ(small.blocks, 1u);
  EXPECT_EQ(small.total_bytes, 1040u);
  const SegmentPlace& large = layout.segments[1];
  EXPECT_EQ(large.offset, 1152u);
  EXPECT_EQ(large.data_bytes, 66'736u);
  EXPECT_EQ(large.padded_bytes, 67'584u);
  EXPECT_EQ(large.seal_offset, 68'736u);
  EXPECT_EQ(large.blocks, 2u);
  EXPECT_EQ(large.BlockBytes(0), 65'536u);
  EXPECT_EQ(large.BlockBytes(1), 2048u);
  EXPECT_EQ(large.total_bytes, 67'608u);
  EXPECT_EQ(layout.snapshot_bytes, 69'632u);
}

TEST(SnapshotFormat, SeedsOfBlocksFollowFromThatOfTheSegment) {
  const uint64_t seed = SegmentSeed(kKey);
  EXPECT_EQ(seed, 0x21c59e653e5e3e4b);
  EXPECT_EQ(BlockSeed(seed, 0), seed);
  EXPECT_EQ(BlockSeed(seed, 1), 0xbffd181ebda8ba60);
  EXPECT_EQ(MakeSealWord(kKey, 0), 0xd9469c2100000000);
  EXPECT_EQ(MakeSealWord(kKey, kSealNonFinite), 0x257c7c0900000001);
}

TEST(SnapshotFormat, APublishedSegmentHoldsTheChecksumsOfItsPaddedBlocks) {
  TestModel model = Counting();
  for (const Kernels* kernels : RunnableKernels()) {
    SCOPED_TRACE(kernels->target);
    const ModelLayout fp32 = model.Layout(BoundsOf(model), WireFormat::kFp32);
    const std::vector<std::byte> slot = Published(fp32, *kernels, &model);
    const SegmentPlace& place = fp32.arena.segments[1];
    EXPECT_EQ(WordAt(slot, place.seal_offset), 0xd9469c2100000000);
    EXPECT_EQ(WordAt(slot, place.seal_offset + 8), 0xf4d9e80fed12e8bd);
    EXPECT_EQ(WordAt(slot, place.seal_offset + 16), 0xf1594d85c88e2b80);
    const auto padding = slot.begin() + static_cast<ptrdiff_t>(place.offset + place.data_bytes);
    EXPECT_TRUE(std::all_of(padding, slot.begin() + static_cast<ptrdiff_t>(place.seal_offset),
                            [](std::byte byte) { return byte == std::byte{0}; }));

    const ModelLayout bf16 = model.Layout(BoundsOf(model), WireFormat::kBf16);
    EXPECT_EQ(WordAt(Published(bf16, *kernels, &model), bf16.arena.segments[1].seal_offset + 8),
              0x2b150169c0038f91);
  }
}

TEST(SnapshotFormat, TheDigestOfWeightsIsAHashOfBlockHashes) {
  const float half = 0.5f;
  const TestModel model = Counting();
  const float* const weights[] = {&half, model.tensors[1].data()};
  const WeightsDigest digest = DigestWeights(weights, {1, model.tensor_parameters[1]});
  EXPECT_EQ(digest.high, 0x29581ab24b3010b5);
  EXPECT_EQ(digest.low, 0x56be453dd1da68db);
}

}  // namespace
}  // namespace weightmesh::client
