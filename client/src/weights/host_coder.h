// HostCoder: the Coder for weights in host memory. Its threads share the passes.
#pragma once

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
    auto apply = [&](size_t k) {
      update_code::ApplyPass pass = applies[k];
      pass.moves_global = 0;
      BestCodeKernels().apply_steps(pass);
    };
    auto encode = [&](size_t k) { measures[k] = BestCodeKernels().encode_update(encodes[k]); };
    pool_.Run(applies.size(), apply);
    pool_.Run(encodes.size(), encode);
    return {};
  }
  void Invalidate(std::span<const float> /*global*/) override {}

 private:
  MixPool& pool_;
};

}  // namespace weightmesh::client
