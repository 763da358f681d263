// TwinModel: one model on the CPU and one on the GPU, which must stay equal bit for bit.
#pragma once

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <vector>

#include "tests/client/test_model.h"
#include "tests/gpu_double/kernel_model.h"

namespace weightmesh {

constexpr float kAlpha = 0.3f;

inline std::vector<SealKey> KeysOf(uint64_t replica, const client::ModelLayout& layout) {
  std::vector<SealKey> keys;
  for (uint64_t k = 0; k < layout.arena.segments.size(); ++k) keys.push_back({replica, 17, 4, k});
  return keys;
}

// What the CPU publishes, with zeros between the segments.
inline std::vector<std::byte> PublishOnCpu(const client::ModelLayout& layout, uint64_t replica,
                                           client::TestModel* model) {
  std::vector<std::byte> slot(layout.arena.snapshot_bytes);
  for (const SealKey& key : KeysOf(replica, layout)) {
    client::PublishSegment(layout, client::BestKernels(), key, model->Pointers().data(),
                           slot.data());
  }
  return slot;
}

class TwinModel {
 public:
  // REQUIRES: the Gpu and the layout outlive it. It is replica 1.
  TwinModel(const Gpu& gpu, const client::ModelLayout& layout, client::TestModel model,
            size_t misalignment = 0, ArrayPlace snapshots = ArrayPlace::kGpu)
      : layout_(layout),
        on_cpu_(std::move(model)),
        on_gpu_(gpu, layout, on_cpu_.tensors, misalignment, snapshots) {}

  // Publishes on both. The slots must be equal.
  void Publish() {
    slot_ = PublishOnCpu(layout_, 1, &on_cpu_);
    EXPECT_EQ(on_gpu_.Publish(KeysOf(1, layout_)), slot_);
  }

  // Mixes `inbox`, the snapshot of replica 2, on both. The results must be equal.
  void Mix(const std::vector<std::byte>& inbox, float alpha = kAlpha) {
    const std::vector<gpu::Segment> found =
        on_gpu_.Mix(KeysOf(2, layout_), inbox, alpha, gpu::MixMode::kMix);
    for (const SealKey& key : KeysOf(2, layout_)) {
      SCOPED_TRACE(testing::Message() << "segment " << key.segment);
      const client::SegmentMix expected =
          client::MixSegment(layout_, client::BestKernels(), key, alpha, inbox.data(), slot_.data(),
                             on_cpu_.Pointers().data());
      ExpectSameMix(expected, key, found[key.segment]);
    }
    ExpectSameWeights();
  }

  // Verifies `inbox` on both, which changes no weight.
  void Verify(const std::vector<std::byte>& inbox) {
    const std::vector<gpu::Segment> found =
        on_gpu_.Mix(KeysOf(2, layout_), inbox, kAlpha, gpu::MixMode::kVerify);
    for (const SealKey& key : KeysOf(2, layout_)) {
      ExpectSameMix(client::VerifySegment(layout_, client::BestKernels(), key, inbox.data()), key,
                    found[key.segment]);
    }
    ExpectSameWeights();
  }

  // Replaces the weights by those of `inbox` on both.
  void Replace(const std::vector<std::byte>& inbox) {
    on_gpu_.Mix(KeysOf(2, layout_), inbox, 0, gpu::MixMode::kReplace);
    for (std::vector<float>& tensor : on_cpu_.tensors) tensor.assign(tensor.size(), 0.0f);
    const std::vector<std::byte> zeros(layout_.arena.snapshot_bytes);
    for (const SealKey& key : KeysOf(2, layout_)) {
      client::MixSegment(layout_, client::BestKernels(), key, 1.0f, inbox.data(), zeros.data(),
                         on_cpu_.Pointers().data());
    }
    ExpectSameWeights();
  }

  client::TestModel& on_cpu() { return on_cpu_; }
  KernelModel& on_gpu() { return on_gpu_; }

  // Compares bits, so -0 is not 0. Only NaN are all equal: CPUs and GPUs choose their payload
  // differently.
  void ExpectSameWeights() {
    const std::vector<std::vector<float>> found = on_gpu_.ReadTensors();
    for (size_t i = 0; i < found.size(); ++i) {
      for (size_t k = 0; k < found[i].size(); ++k) {
        const float expected = on_cpu_.tensors[i][k];
        if (std::isnan(expected) && std::isnan(found[i][k])) continue;
        ASSERT_EQ(std::bit_cast<uint32_t>(expected), std::bit_cast<uint32_t>(found[i][k]))
            << "tensor " << i << ", parameter " << k << ": " << expected << " and " << found[i][k];
      }
    }
  }

 private:
  // What the client makes of the segment that the kernel leaves.
  static void ExpectSameMix(const client::SegmentMix& expected, const SealKey& key,
                            const gpu::Segment& found) {
    if (found.found_seal_word != found.seal_word) {
      const bool refused = SealWordIsValid(key, found.found_seal_word);
      EXPECT_EQ(expected.outcome, refused ? Outcome::kRefused : Outcome::kCorrupt);
      EXPECT_EQ(found.blocks_bad, 0u);
    } else {
      EXPECT_EQ(expected.outcome, found.blocks_bad == 0 ? Outcome::kArrived : Outcome::kCorrupt);
      EXPECT_EQ(expected.blocks_bad, found.blocks_bad);
    }
    if (std::isfinite(expected.difference_squared)) {
      EXPECT_NEAR(expected.difference_squared, found.difference_squared,
                  1e-5 * expected.difference_squared);
    } else {
      EXPECT_FALSE(std::isfinite(found.difference_squared));
    }
  }

  const client::ModelLayout& layout_;
  client::TestModel on_cpu_;
  KernelModel on_gpu_;
  std::vector<std::byte> slot_;
};

}  // namespace weightmesh
