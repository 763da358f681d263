// Maps the memory, then registers it with the driver.
#include "client/src/gpu/pinned_mapper.h"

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
      return {};
    }
    driver.MemHostUnregister(*address);
  }
  UnmapHostMemory(*address, bytes);
  *address = nullptr;
  return Resources(
      "the CUDA driver cannot lock " + std::to_string(bytes) +
      " bytes of snapshot memory for the GPU: " + driver.Describe(result) +
      "; all of them count as memory of the trainer, so raise its limit (in a container: "
      "--memory), "
      "or use fewer slots or bf16 on the wire. Linux 6.11 may refuse more than 2 GiB at once");
}

void PinnedMapper::Unmap(std::byte* address, uint64_t bytes) {
  {
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().MemHostUnregister(address);
  }
  UnmapHostMemory(address, bytes);
}

}  // namespace weightmesh::client
