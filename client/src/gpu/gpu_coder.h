// Creates the Coder (weights/coder.h) for a trainer whose weights are on a GPU. It encodes the
// global model's updates and applies its steps with CUDA kernels.
#pragma once

#include <memory>
#include <span>
#include <string>

#include "client/src/gpu/gpu.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client {

// `gpu` and `global` must outlive the coder, which takes all its memory now. `memory` is
// weightmesh_options.global_memory. RESOURCES if the GPU has too little. Sets `warning` if the
// driver cannot lock `global`.
Status MakeGpuCoder(const Gpu* gpu, std::span<const float> global, weightmesh_memory memory,
                    std::unique_ptr<Coder>* coder, std::string* warning);

}  // namespace weightmesh::client
