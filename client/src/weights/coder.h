// Coder: the interface for the two passes over the trainer's weights that local_steps="auto" needs.
// There is one implementation for the CPU and one for GPUs. It runs on the trainer's thread.
//
// Every replica keeps a copy g of one shared *global model*. An *encode* pass quantizes the
// weights' difference from g, which is the replica's update. An *apply* pass adds the *outer
// steps*, which are the averaged updates of all replicas, to the weights
// (cuda/arithmetic/update_passes.h).
//
// Only the weights are on the trainer's device. The quantized values and g are in host memory, and
// g already contains all outer steps. A GPU coder may cache g, and an apply pass with
// `moves_global` lets it add the same steps to that cache.
#pragma once

#include <span>

#include "client/src/weights/processor.h"
#include "cuda/arithmetic/update_passes.h"

namespace weightmesh::client {

class Coder {
 public:
  virtual ~Coder() = default;

  // Runs all `applies`, and then all `encodes`, and returns when they are done. Each encode pass
  // writes the norm and the extremes that it has found to one of the `measures`. Only a GPU can
  // fail, with GPU_FAILED, and the weights may then hold a part of the result.
  virtual Status Run(const Weights& weights, std::span<const update_code::ApplyPass> applies,
                     std::span<const update_code::EncodePass> encodes,
                     std::span<update_code::Measure> measures) = 0;
  // These values of g have changed other than by an apply pass, so any cached copy of them is
  // stale.
  virtual void Invalidate(std::span<const float> global) = 0;
};

}  // namespace weightmesh::client
