// Coder: the interface for the global model's two passes over the trainer's weights, on the CPU or
// on a GPU. One encodes the difference from the global model g, and the other applies outer steps
// (proto/update_passes.h). It runs on the trainer's thread, and fails as a Processor does.
//
// Only the tiles of weights are on the trainer's device. The codes and g are in host memory, and g
// already contains all steps. `moves_global` says that a coder's cached copy of g may add them,
// too.
#pragma once

#include <span>

#include "client/src/weights/processor.h"
#include "proto/update_passes.h"

namespace weightmesh::client {

class Coder {
 public:
  virtual ~Coder() = default;

  // First all `applies`, then all `encodes`, each of which gives one of the `measures`.
  virtual Status Run(const Weights& weights, std::span<const update_code::ApplyPass> applies,
                     std::span<const update_code::EncodePass> encodes,
                     std::span<update_code::Measure> measures) = 0;
  // These values of g have changed, and no pass will show how.
  virtual void Invalidate(std::span<const float> global) = 0;
};

}  // namespace weightmesh::client
