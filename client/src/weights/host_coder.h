// HostCoder: the Coder (coder.h) for weights in host memory. It encodes the global model's updates
// and applies its steps with the CPU kernels, divided among the threads of a pool.
#pragma once

#include <algorithm>
#include <vector>

#include "client/src/weights/code_kernels.h"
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
    std::vector<update_code::ApplyPass> own(applies.begin(), applies.end());
    for (update_code::ApplyPass& pass : own) pass.moves_global = 0;
    ForBands(applies, [&](size_t first, size_t count) {
      BestCodeKernels().apply_steps(std::span(own).subspan(first, count));
    });
    ForBands(encodes, [&](size_t first, size_t count) {
      update_code::Measure sums[kBandTilesMax];  // threads would share the lines of `measures`
      BestCodeKernels().encode_updates(encodes.subspan(first, count), sums);
      std::copy_n(sums, count, &measures[first]);
    });
    return {};
  }
  void Invalidate(std::span<const float> /*global*/) override {}

 private:
  // Wider bands would leave threads without work.
  static constexpr size_t kBandTilesMax = 12;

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
