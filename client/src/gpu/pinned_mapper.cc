// Maps the memory, then registers it with the driver.
#include "client/src/gpu/pinned_mapper.h"

#include <utility>

#include "client/src/base/host_mapping.h"

namespace weightmesh::client {

Status PinnedMapper::Map(int descriptor, uint64_t bytes, std::byte** address) {
  if (Status status = MapHostMemory("snapshot bytes", descriptor, bytes, address); !status.ok()) {
    return status;
  }
  const Gpu::Current current(*gpu_);
  const CudaDriver& driver = gpu_->driver();
  CUdeviceptr for_gpu = 0;
  CUresult result = driver.MemHostRegister(*address, bytes, CU_MEMHOSTREGISTER_DEVICEMAP);
  if (result == CUDA_SUCCESS) {
    result = driver.MemHostGetDevicePointer(&for_gpu, *address, 0);
    if (result == CUDA_SUCCESS) {
      distance_ = static_cast<ptrdiff_t>(for_gpu - reinterpret_cast<CUdeviceptr>(*address));
      is_staged_ = false;
      return {};
    }
    driver.MemHostUnregister(*address);
  }
  distance_ = 0;
  is_staged_ = true;
  NoteRefusal(bytes, result);
  Status status = ReserveStaging(0);
  if (!status.ok()) Unmap(std::exchange(*address, nullptr), bytes);
  return status;
}

void PinnedMapper::Unmap(std::byte* address, uint64_t bytes) {
  if (!is_staged_) {
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().MemHostUnregister(address);
  }
  UnmapHostMemory(address, bytes);
}

}  // namespace weightmesh::client
