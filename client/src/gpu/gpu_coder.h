// The Coder for weights on a GPU.
#pragma once

#include <memory>
#include <span>

#include "client/src/gpu/gpu.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client {

// `gpu` and `global` must outlive the coder.
Status MakeGpuCoder(const Gpu* gpu, std::span<const float> global, std::unique_ptr<Coder>* coder);

}  // namespace weightmesh::client
