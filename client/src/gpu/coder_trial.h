// A self-test of the GPU kernels that local_steps="auto" uses to quantize the trainer's weight
// updates and to apply the averaged ones. All replicas must compute identical bits, so a faulty GPU
// or driver would corrupt the run. The test runs once on the trainer's thread, before the kernels
// touch any real weights.
#pragma once

#include "client/src/gpu/gpu_coder.h"

namespace weightmesh::client {

// Creates a Coder, the object that runs those kernels, like MakeGpuCoder does. If it does not give
// the CPU's bits for a small sample, this creates a slower one that computes on the CPU, and sets
// `warning`. The test runs on `stream`. `global` is the replicas' shared model, and `memory` says
// whether the GPU keeps a copy of that.
Status MakeTriedCoder(const Gpu* gpu, CUstream stream, std::span<const float> global,
                      weightmesh_memory memory, std::unique_ptr<Coder>* coder,
                      std::string* warning);

}  // namespace weightmesh::client
