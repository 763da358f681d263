// Handles of GPU memory, as cuMemCreate makes them.
#pragma once

#include <cuda.h>

#include <memory>

#include "tests/gpu_double/memory/physical_memory.h"

namespace weightmesh::gpu_double {

struct Handle {
  std::shared_ptr<PhysicalMemory> memory;
  CUmemAllocationProp wanted;
};

CUmemGenericAllocationHandle AddHandle(Handle handle);

// Null if there is none, or it was released.
const Handle* FindHandle(CUmemGenericAllocationHandle handle);

}  // namespace weightmesh::gpu_double
