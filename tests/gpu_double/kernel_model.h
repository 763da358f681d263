// KernelModel: a model whose weights are in GPU memory, for tests of the kernels.
#pragma once

#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "client/src/weights/segment_passes.h"
#include "cuda/kernels/kernel_tables.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh {

// Builds the kernels' tables from the layout that the CPU's loops use.
class KernelModel {
 public:
  // `tensors[i]` starts `misalignment` floats behind an address that is aligned to 256 bytes.
  // `snapshots` says where the slot and the inbox are.
  KernelModel(const Gpu& gpu, const client::ModelLayout& layout,
              const std::vector<std::vector<float>>& tensors, size_t misalignment = 0,
              ArrayPlace snapshots = ArrayPlace::kGpu)
      : gpu_(gpu),
        layout_(layout),
        misalignment_(misalignment),
        slot_(gpu, std::vector<std::byte>(layout.arena.snapshot_bytes), snapshots),
        inbox_(gpu, layout.arena.snapshot_bytes, snapshots) {
    std::vector<gpu::Tensor> table;
    for (size_t i = 0; i < tensors.size(); ++i) {
      std::vector<float> shifted(misalignment);
      shifted.insert(shifted.end(), tensors[i].begin(), tensors[i].end());
      tensors_.push_back(std::make_unique<GpuArray<float>>(gpu, shifted));
      const bool is_statistic = !layout.is_statistic.empty() && layout.is_statistic[i];
      table.push_back({tensors_.back()->data() + misalignment, is_statistic});
    }
    tensor_table_ = std::make_unique<GpuArray<gpu::Tensor>>(gpu, table);
    AddBlocks();
  }

  // Publishes every segment `k` with `keys[k]`. Returns the slot.
  std::vector<std::byte> Publish(const std::vector<SealKey>& keys) {
    std::vector<gpu::Segment> segments = SegmentsOf(keys);
    const GpuArray<gpu::Segment> table(gpu_, segments);
    gpu_.Run(KernelName("publish").c_str(), blocks_, Blocks(), Pieces(), Tensors(), table.data(),
             slot_.data(), static_cast<uint64_t*>(nullptr));
    return slot_.Read();
  }

  // Mixes `inbox` into the weights. Segments whose `delivered[k]` is false are left out. Returns
  // the segments as the kernel leaves them.
  std::vector<gpu::Segment> Mix(const std::vector<SealKey>& keys,
                                const std::vector<std::byte>& inbox, float alpha, gpu::MixMode mode,
                                const std::vector<bool>& delivered = {}) {
    inbox_.Write(inbox);
    std::vector<gpu::Segment> segments = SegmentsOf(keys);
    for (size_t k = 0; k < segments.size(); ++k) {
      if (delivered.empty() || delivered[k]) {
        segments[k].peer = reinterpret_cast<const uint8_t*>(inbox_.data());
      }
    }
    const GpuArray<gpu::Segment> table(gpu_, segments);
    gpu_.Run(KernelName("mix").c_str(), blocks_, Blocks(), Pieces(), Tensors(), table.data(),
             slot_.data(), alpha, mode);
    return table.Read();
  }

  // Which segments hold NaN or infinity.
  std::vector<gpu::Segment> FindNonFinite() {
    const GpuArray<gpu::Segment> table(gpu_,
                                       std::vector<gpu::Segment>(layout_.arena.segments.size()));
    gpu_.Run("weightmesh_find_non_finite", blocks_, Blocks(), Pieces(), Tensors(), table.data());
    return table.Read();
  }

  std::vector<std::vector<float>> ReadTensors() const {
    std::vector<std::vector<float>> tensors;
    for (const auto& tensor : tensors_) {
      tensors.push_back(tensor->Read());
      tensors.back().erase(tensors.back().begin(), tensors.back().begin() + misalignment_);
    }
    return tensors;
  }

 private:
  std::string KernelName(const std::string& pass) const {
    const char* const wires[] = {"_fp32", "_bf16", "_int8"};
    return "weightmesh_" + pass + wires[static_cast<uint32_t>(layout_.wire) - 1];
  }
  const gpu::Block* Blocks() const { return block_table_->data(); }
  const gpu::Piece* Pieces() const { return piece_table_->data(); }
  const gpu::Tensor* Tensors() const { return tensor_table_->data(); }

  void AddBlocks() {
    const std::vector<gpu::Block>& blocks = layout_.pieces.blocks();
    blocks_ = blocks.size();
    block_table_ = std::make_unique<GpuArray<gpu::Block>>(gpu_, blocks);
    piece_table_ = std::make_unique<GpuArray<gpu::Piece>>(gpu_, layout_.pieces.pieces());
  }

  std::vector<gpu::Segment> SegmentsOf(const std::vector<SealKey>& keys) const {
    std::vector<gpu::Segment> segments(keys.size());
    for (size_t k = 0; k < keys.size(); ++k) {
      segments[k].seed = SegmentSeed(keys[k]);
      segments[k].seal = layout_.arena.segments[k].seal_offset;
      segments[k].seal_word = MakeSealWord(keys[k], 0);
      segments[k].seal_word_non_finite = MakeSealWord(keys[k], kSealNonFinite);
      segments[k].blocks = static_cast<uint32_t>(layout_.arena.segments[k].blocks);
    }
    return segments;
  }

  const Gpu& gpu_;
  const client::ModelLayout& layout_;
  const size_t misalignment_;
  const GpuArray<std::byte> slot_;
  const GpuArray<std::byte> inbox_;
  std::vector<std::unique_ptr<GpuArray<float>>> tensors_;
  std::unique_ptr<GpuArray<gpu::Tensor>> tensor_table_;
  std::unique_ptr<GpuArray<gpu::Block>> block_table_;
  std::unique_ptr<GpuArray<gpu::Piece>> piece_table_;
  size_t blocks_ = 0;
};

}  // namespace weightmesh
