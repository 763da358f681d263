// Coder: the passes of proto/update_passes.h over the trainer's weights, on the CPU or on a GPU.
// Used by the handle's thread. Calls return and fail as those of Processor.
//
// In the passes, only the tiles are where the weights are. Codes and g are in host memory, and g
// has had all steps. `moves_global` says that a coder's own copy of g can follow by them.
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
