// Creates the Coder (weights/coder.h) for a trainer whose weights are on a GPU.
//
// With local_steps="auto", every replica keeps a copy of one shared *global model* in host memory.
// The Coder's CUDA kernels quantize the weights' difference from that model, which is the replica's
// update, and add the replicas' averaged steps to the weights.
#pragma once

#include <memory>
#include <span>
#include <string>

#include "client/src/gpu/gpu.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client {

// `global` is the global model. It and `gpu` must outlive the coder, which allocates all its memory
// now. If `memory` is WEIGHTMESH_CUDA, the GPU keeps a copy of `global`. Otherwise the kernels read
// it in page-locked host memory, and `warning` is set if the driver cannot lock it. Returns
// WEIGHTMESH_RESOURCES if the GPU or the host has too little memory.
Status MakeGpuCoder(const Gpu* gpu, std::span<const float> global, weightmesh_memory memory,
                    std::unique_ptr<Coder>* coder, std::string* warning);

}  // namespace weightmesh::client
