// CopyingCoder: the Coder for a GPU whose kernels are wrong. The CPU works on a copy of each tile.
// Used by the handle's thread.
#pragma once

#include "client/src/gpu/gpu_memory.h"
#include "client/src/gpu/queued_work.h"
#include "client/src/weights/host_coder.h"

namespace weightmesh::client {

class CopyingCoder : public Coder {
 public:
  // `gpu` must outlive this.
  explicit CopyingCoder(const Gpu* gpu) : gpu_(gpu) {}

  // Call it once. RESOURCES if the host has no memory.
  Status Prepare() { return copy_.Allocate(update_code::kPieceMax); }

  Status Run(const Weights& weights, std::span<const update_code::ApplyPass> applies,
             std::span<const update_code::EncodePass> encodes,
             std::span<update_code::Measure> measures) override {
    Status status;
    for (size_t k = 0; status.ok() && k < applies.size(); ++k) {
      const update_code::ApplyPass pass[] = {OnCopy(applies[k])};
      status = Copy(weights, applies[k].tile, /*to_host=*/true);
      if (status.ok()) status = cpu_.Run({}, pass, {}, {});
      if (status.ok()) status = Copy(weights, applies[k].tile, /*to_host=*/false);
    }
    for (size_t k = 0; status.ok() && k < encodes.size(); ++k) {
      const update_code::EncodePass pass[] = {OnCopy(encodes[k])};
      status = Copy(weights, encodes[k].tile, /*to_host=*/true);
      if (status.ok()) status = cpu_.Run({}, {}, pass, measures.subspan(k, 1));
    }
    return status;
  }
  void Invalidate(std::span<const float> /*global*/) override {}

 private:
  template <typename Pass>
  Pass OnCopy(Pass pass) const {
    pass.tile.weights = copy_.get();
    pass.tile.stride = pass.tile.columns = pass.tile.count;
    return pass;
  }

  Status Copy(const Weights& weights, const update_code::Tile& tile, bool to_host) const {
    QueuedWork work(*gpu_, weights.stream);
    for (size_t row = 0; row < tile.count / tile.columns; ++row) {
      float* const on_gpu = tile.weights + row * tile.stride;
      float* const on_host = &copy_[row * tile.columns];
      work.Copy(to_host ? on_gpu : on_host, tile.columns, to_host ? on_host : on_gpu);
    }
    return work.Wait("copying weights");
  }

  const Gpu* const gpu_;
  PinnedArray<float> copy_{gpu_};
  MixPool pool_{1};
  HostCoder cpu_{&pool_};
};

}  // namespace weightmesh::client
