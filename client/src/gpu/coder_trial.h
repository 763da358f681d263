// A self-test of the GPU kernels that encode and apply the global model's updates. It runs once,
// before they touch the trainer's weights, on the trainer's thread.
#pragma once

#include "client/src/gpu/gpu_coder.h"

namespace weightmesh::client {

// As MakeGpuCoder, if such a coder gives the CPU's bits for a small sample. Otherwise it makes a
// CopyingCoder and sets `warning`. The trial runs on `stream`.
Status MakeTriedCoder(const Gpu* gpu, CUstream stream, std::span<const float> global,
                      weightmesh_memory memory, std::unique_ptr<Coder>* coder,
                      std::string* warning);

}  // namespace weightmesh::client
