// The element-wise reductions (sum, product, max, min, average) of the mock NCCL, on the CPU. The
// mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without GPUs.
#pragma once

#include <string>

#include "tests/gpu_double/nccl/nccl_call.h"
#include "tests/gpu_double/nccl/nccl_communicator.h"

namespace weightmesh::gpu_double::nccl {

// Combines the inputs in the order of the ranks, so every rank gets the same bits.
std::string Reduce(const Call& call, const Inputs& inputs);

}  // namespace weightmesh::gpu_double::nccl
