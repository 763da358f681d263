// HostCoder: runs the two passes that local_steps="auto" makes over the trainer's weights, if those
// are in host memory. An *apply* pass adds the replicas' averaged steps to them. An *encode* pass
// quantizes their difference from the shared *global model*.
//
// Each pass covers one tile of a tensor. Tiles that lie side by side in a matrix are grouped into a
// *band*, because long rows are faster to read, and the threads of a pool share the bands.
#pragma once

#include <algorithm>
#include <vector>

#include "client/src/kernels/code_kernels.h"
#include "client/src/weights/coder.h"
#include "client/src/weights/mix_pool.h"

namespace weightmesh::client {

class HostCoder : public Coder {
 public:
  // `pool` must outlive this.
  explicit HostCoder(MixPool* pool) : pool_(*pool) {}

  Status Run(const Weights& /*weights*/, std::span<const update_code::ApplyPass> applies,
             std::span<const update_code::EncodePass> encodes,
             std::span<update_code::Measure> measures) override {
    // The global model already has these steps. Only a GPU has a second copy that must add them.
    std::vector<update_code::ApplyPass> host_applies(applies.begin(), applies.end());
    for (update_code::ApplyPass& pass : host_applies) pass.moves_global = 0;
    ForBands(applies, [&](size_t first, size_t count) {
      BestCodeKernels().apply_steps(std::span(host_applies).subspan(first, count));
    });
    ForBands(encodes, [&](size_t first, size_t count) {
      update_code::Measure sums[kBandTilesMax];  // local, or threads would share cache lines
      BestCodeKernels().encode_updates(encodes.subspan(first, count), sums);
      std::copy_n(sums, count, &measures[first]);
    });
    return {};
  }
  // The CPU reads the global model in place, so it has no cache to invalidate.
  void Invalidate(std::span<const float> /*global*/) override {}

 private:
  // The most tiles in a band. Wider bands would be too few to keep all threads busy.
  static constexpr size_t kBandTilesMax = 12;

  // Groups the passes into bands, and calls work(first, count) for each on the pool's threads.
  template <typename Pass, typename Work>
  void ForBands(std::span<const Pass> passes, const Work& work) {
    std::vector<size_t> bounds = {0};
    for (size_t k = 1; k <= passes.size(); ++k) {
      const bool is_full = k == passes.size() || k - bounds.back() == kBandTilesMax;
      if (is_full || !ContinuesBand(passes[k - 1].tile, passes[k].tile)) bounds.push_back(k);
    }
    auto run = [&](size_t band) { work(bounds[band], bounds[band + 1] - bounds[band]); };
    pool_.Run(bounds.size() - 1, run);
  }

  MixPool& pool_;
};

}  // namespace weightmesh::client
