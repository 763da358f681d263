// CopyingCoder: the slow fallback for a GPU whose kernels have failed the self-test at startup
// (coder_trial.h). It is used on the trainer's thread.
//
// With local_steps="auto", a Coder makes two kinds of *pass* over the trainer's weights: one adds
// the replicas' averaged steps, and one quantizes the replica's own update. Each pass covers one
// *tile* of a tensor. This class copies each tile to host memory, has the CPU run the pass, and
// copies the tile back if it has changed.
#pragma once

#include "client/src/gpu/gpu_memory.h"
#include "client/src/gpu/queued_work.h"
#include "client/src/weights/host_coder.h"

namespace weightmesh::client {

class CopyingCoder : public Coder {
 public:
  // `gpu` must outlive this.
  explicit CopyingCoder(const Gpu* gpu) : gpu_(gpu) {}

  // Call it once. Returns WEIGHTMESH_RESOURCES if the host has no memory.
  Status Prepare() { return copy_.Allocate(update_code::kPieceMax); }

  Status Run(const Weights& weights, std::span<const update_code::ApplyPass> applies,
             std::span<const update_code::EncodePass> encodes,
             std::span<update_code::Measure> measures) override {
    Status status;
    for (size_t k = 0; status.ok() && k < applies.size(); ++k) {
      const update_code::ApplyPass pass[] = {OnCopy(applies[k])};
      status = Copy(weights, applies[k].tile, /*to_host=*/true);
      if (status.ok()) status = cpu_.Run(/*weights=*/{}, pass, /*encodes=*/{}, /*measures=*/{});
      if (status.ok()) status = Copy(weights, applies[k].tile, /*to_host=*/false);
    }
    for (size_t k = 0; status.ok() && k < encodes.size(); ++k) {
      const update_code::EncodePass pass[] = {OnCopy(encodes[k])};
      status = Copy(weights, encodes[k].tile, /*to_host=*/true);
      if (status.ok())
        status = cpu_.Run(/*weights=*/{}, /*applies=*/{}, pass, measures.subspan(k, 1));
    }
    return status;
  }
  // The CPU reads the shared model in place, so there is no cache to invalidate.
  void Invalidate(std::span<const float> /*global*/) override {}

 private:
  // The same pass, redirected to the host copy, in which the tile's rows have no gaps.
  template <typename Pass>
  Pass OnCopy(Pass pass) const {
    pass.tile.weights = copy_.get();
    pass.tile.stride = pass.tile.columns = pass.tile.count;
    return pass;
  }

  // Copies a tile between the GPU and the host copy, row by row, and waits for that.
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
