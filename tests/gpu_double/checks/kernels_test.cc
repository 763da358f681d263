// The kernels of cuda/kernels/kernels.cu against the CPU's loops: equal bits in slots, weights and
// digests.
#include <gtest/gtest.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include <functional>
#include <limits>

#include "client/src/weights/weights_digest.h"
#include "tests/gpu_double/checks/twin_model.h"

namespace weightmesh {
namespace {

using client::ModelLayout;
using client::TestModel;

struct Shape {
  std::vector<uint64_t> sizes;  // 0: the tensor is tied to an earlier one
  std::vector<uint64_t> bounds;
};

uint64_t Sum(const std::vector<uint64_t>& sizes) {
  uint64_t sum = 0;
  for (const uint64_t size : sizes) sum += size;
  return sum;
}

// Shapes where tensors, blocks and segments begin at different places.
std::vector<Shape> ShapesFor(WireFormat wire) {
  const uint64_t block = BlockParameters(wire);
  std::vector<Shape> shapes = {{{1}, {0, 1}},
                               {{5, 31, 0, 1, 64, 0, 3}, {0, 1, 3, 20, 37, 38, 104}},
                               {{4 * block}, {0, 2 * block, 4 * block}},
                               {{2 * block + 1}, {0, 2 * block + 1}}};
  for (const uint64_t first : {1, 2, 3, 4, 7, 17}) {
    const std::vector<uint64_t> sizes = {first, block, 2 * block - 3, 19 - first, 1};
    shapes.push_back({sizes, {0, 2 * block + 5, Sum(sizes) - 7, Sum(sizes)}});
  }
  std::vector<uint64_t> tiny;
  for (uint64_t i = 0; i < 300; ++i) tiny.push_back(1 + i * i % 7);
  shapes.push_back({tiny, {0, 100, Sum(tiny)}});
  return shapes;
}

void ForAllFormats(const std::function<void(WireFormat)>& test) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    SCOPED_TRACE(testing::Message() << "wire format " << static_cast<uint32_t>(wire));
    test(wire);
  }
}

class KernelsTest : public testing::Test {
 protected:
  const Gpu gpu_;
};

TEST_F(KernelsTest, EveryShapeOfModel) {
  ForAllFormats([&](WireFormat wire) {
    for (const Shape& shape : ShapesFor(wire)) {
      SCOPED_TRACE(testing::Message()
                   << "first tensor " << shape.sizes[0] << " of " << shape.sizes.size());
      TestModel peer(shape.sizes, 1000);
      const ModelLayout layout = peer.Layout(shape.bounds, wire);
      TwinModel twin(gpu_, layout, TestModel(shape.sizes, 1));
      twin.Publish();
      twin.Mix(PublishOnCpu(layout, 2, &peer));
      twin.Publish();
      twin.Replace(PublishOnCpu(layout, 2, &peer));
    }
  });
}

TEST_F(KernelsTest, TensorsThatAreNotAlignedTo16Bytes) {
  ForAllFormats([&](WireFormat wire) {
    for (const size_t misalignment : {1, 2, 3}) {
      TestModel peer({40000}, 1000);
      const ModelLayout layout = peer.Layout({0, 40000}, wire);
      TwinModel twin(gpu_, layout, TestModel({40000}, 1), misalignment);
      twin.Publish();
      twin.Mix(PublishOnCpu(layout, 2, &peer));
    }
  });
}

TEST_F(KernelsTest, SnapshotsInPageLockedHostMemory) {
  ForAllFormats([&](WireFormat wire) {
    TestModel peer({40000, 3}, 1000);
    const ModelLayout layout = peer.Layout({0, 100, 40003}, wire);
    TwinModel twin(gpu_, layout, TestModel({40000, 3}, 1), 0, ArrayPlace::kHost);
    twin.Publish();
    twin.Mix(PublishOnCpu(layout, 2, &peer));
  });
}

// The own weights have changed since they were published, so it matters which term is used.
TEST_F(KernelsTest, StatisticsAreMixedFromTheirValue) {
  ForAllFormats([&](WireFormat wire) {
    const std::vector<uint64_t> sizes = {20000, 20000, 7, 9};
    TestModel peer(sizes, 1000);
    ModelLayout layout = peer.Layout({0, 30000, 40016}, wire);
    layout.is_statistic = {true, false, true, false};
    TwinModel twin(gpu_, layout, TestModel(sizes, 1));
    twin.Publish();
    twin.Mix(PublishOnCpu(layout, 2, &peer));
    twin.Mix(PublishOnCpu(layout, 2, &peer));
  });
}

// Every exponent, both signs, and mantissas at the borders of bf16's rounding.
std::vector<float> StrangeValues() {
  std::vector<float> values;
  for (uint32_t high = 0; high < 0x10000; high += 0x40) {
    for (const uint32_t low : {0x0000u, 0x0001u, 0x7fffu, 0x8000u, 0x8001u, 0xffffu}) {
      for (const uint32_t odd : {0u, 1u, 0x3fu}) {
        values.push_back(std::bit_cast<float>((high | odd) << 16 | low));
      }
    }
  }
  return values;
}

TEST_F(KernelsTest, StrangeValues) {
  ForAllFormats([&](WireFormat wire) {
    TestModel own({StrangeValues().size()}, 1);
    own.tensors[0] = StrangeValues();
    TestModel peer(own.tensor_parameters, 1000);
    const uint64_t size = own.tensor_parameters[0];
    const ModelLayout layout = own.Layout({0, size / 3, size / 2, size}, wire);
    TwinModel twin(gpu_, layout, own);
    twin.Publish();
    twin.Mix(PublishOnCpu(layout, 2, &peer));

    // Only what is finite is ever delivered.
    peer.tensors[0] = StrangeValues();
    for (float& value : peer.tensors[0]) value = std::isfinite(value) ? value : -0.0f;
    std::reverse(peer.tensors[0].begin(), peer.tensors[0].end());
    twin.Mix(PublishOnCpu(layout, 2, &peer));
    twin.Replace(PublishOnCpu(layout, 2, &peer));
  });
}

TEST_F(KernelsTest, SegmentsWithNanOrInfinityAreMarkedAndRefused) {
  ForAllFormats([&](WireFormat wire) {
    const uint64_t size = 100000;
    for (const uint64_t place : {uint64_t{0}, size / 2 - 1, size / 2, size - 1}) {
      TestModel peer({size}, 1000);
      peer.tensors[0][place] = place % 2 == 0 ? std::numeric_limits<float>::quiet_NaN()
                                              : std::numeric_limits<float>::infinity();
      const ModelLayout layout = peer.Layout({0, size / 2, size}, wire);
      TwinModel poisoned(gpu_, layout, peer);
      poisoned.Publish();
      const std::vector<gpu::Segment> found = poisoned.on_gpu().FindNonFinite();
      EXPECT_EQ(found[0].non_finite, place < size / 2);
      EXPECT_EQ(found[1].non_finite, place >= size / 2);
      TwinModel twin(gpu_, layout, TestModel({size}, 1));
      twin.Publish();
      twin.Mix(PublishOnCpu(layout, 2, &peer));
    }
  });
}

TEST_F(KernelsTest, DamagedBlocksAndSealsAreFound) {
  ForAllFormats([&](WireFormat wire) {
    const uint64_t size = 100000;
    TestModel peer({size}, 1000);
    const ModelLayout layout = peer.Layout({0, size / 2, size}, wire);
    const std::vector<std::byte> good = PublishOnCpu(layout, 2, &peer);
    TwinModel twin(gpu_, layout, TestModel({size}, 1));
    twin.Publish();
    for (const SegmentPlace& place : layout.arena.segments) {
      // The first and the last byte of the data, of the padding, the seal word, and each checksum.
      for (const uint64_t byte : {place.offset, place.offset + place.data_bytes - 1,
                                  place.seal_offset - 1, place.seal_offset, place.seal_offset + 7,
                                  place.seal_offset + 8, place.offset + place.total_bytes - 1}) {
        SCOPED_TRACE(testing::Message() << "byte " << byte);
        std::vector<std::byte> inbox = good;
        inbox[byte] ^= std::byte{4};
        twin.Verify(inbox);
        twin.Mix(inbox);
      }
    }
  });
}

TEST_F(KernelsTest, SegmentsThatWereNotDeliveredStay) {
  TestModel peer({50000}, 1000);
  const ModelLayout layout = peer.Layout({0, 10000, 30000, 50000}, WireFormat::kFp32);
  TwinModel twin(gpu_, layout, TestModel({50000}, 1));
  twin.Publish();
  const std::vector<std::byte> inbox = PublishOnCpu(layout, 2, &peer);
  twin.on_gpu().Mix(KeysOf(2, layout), inbox, 1.0f, gpu::MixMode::kReplace, {true, false, true});
  std::copy_n(peer.tensors[0].begin(), 10000, twin.on_cpu().tensors[0].begin());
  std::copy_n(peer.tensors[0].begin() + 30000, 20000, twin.on_cpu().tensors[0].begin() + 30000);
  twin.ExpectSameWeights();
}

TEST_F(KernelsTest, TheDigestOfTheWeights) {
  const std::vector<uint64_t> sizes = {1, 16384, 16385, 300, 50000};
  TestModel model(sizes, 1);
  std::vector<gpu::Tensor> tensors;
  std::vector<std::unique_ptr<GpuArray<float>>> weights;
  std::vector<gpu::Block> blocks;
  std::vector<gpu::Piece> pieces;
  constexpr uint64_t kBlockParameters = kBlockBytes / sizeof(float);
  for (uint32_t i = 0; i < sizes.size(); ++i) {
    weights.push_back(std::make_unique<GpuArray<float>>(gpu_, model.tensors[i]));
    tensors.push_back({weights.back()->data(), 0});
    for (uint64_t offset = 0; offset < sizes[i]; offset += kBlockParameters) {
      gpu::Block block = {};
      block.parameters = static_cast<uint32_t>(std::min(kBlockParameters, sizes[i] - offset));
      block.bytes = static_cast<uint32_t>(AlignUp(block.parameters * 4, kPaddingBytes));
      block.first_piece = static_cast<uint32_t>(pieces.size());
      block.pieces = 1;
      blocks.push_back(block);
      pieces.push_back({offset, i, 0, 0, block.parameters});
    }
  }
  const GpuArray<gpu::Block> block_table(gpu_, blocks);
  const GpuArray<gpu::Piece> piece_table(gpu_, pieces);
  const GpuArray<gpu::Tensor> tensor_table(gpu_, tensors);
  const GpuArray<gpu::Segment> segment(gpu_, {gpu::Segment{}});
  const GpuArray<uint64_t> hashes(gpu_, blocks.size());
  gpu_.Run("weightmesh_publish_fp32", blocks.size(), block_table.data(), piece_table.data(),
           tensor_table.data(), segment.data(), static_cast<uint8_t*>(nullptr), hashes.data());
  const std::vector<uint64_t> found = hashes.Read();
  const XXH128_hash_t digest = XXH3_128bits(found.data(), found.size() * sizeof(uint64_t));
  const client::WeightsDigest expected = client::DigestWeights(model.Pointers().data(), sizes);
  EXPECT_EQ(digest.high64, expected.high);
  EXPECT_EQ(digest.low64, expected.low);
}

}  // namespace
}  // namespace weightmesh
