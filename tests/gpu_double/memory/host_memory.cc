// Host memory that GPUs reach under its host address: page-locked memory, and managed memory.
#include <cuda.h>
#include <sys/mman.h>
#include <unistd.h>

#include <vector>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/report.h"
#include "tests/gpu_double/streams.h"

namespace weightmesh::gpu_double {
namespace {

constexpr uint32_t kAllGpus = (1u << kGpusMax) - 1;
constexpr size_t kPageBytes = 4096;

// The whole pages that hold some memory.
struct Pages {
  Pages(uintptr_t address, size_t bytes)
      : begin(address / kPageBytes * kPageBytes),
        count((address + bytes - begin + kPageBytes - 1) / kPageBytes) {}
  uintptr_t begin;
  size_t count;
};

bool AreMapped(const Pages& pages) {
  std::vector<unsigned char> resident(pages.count);
  return ::mincore(reinterpret_cast<void*>(pages.begin), pages.count * kPageBytes,
                   resident.data()) == 0;
}

// WSL2 has such a limit.
bool MayLock(size_t bytes) {
  return LockedBytes() + bytes <= static_cast<size_t>(NumberSetting("LOCKED", INT64_MAX));
}

}  // namespace

extern "C" {

CUresult cuMemHostAlloc(void** address, size_t bytes, unsigned) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  if (bytes == 0) return Misuse(CUDA_ERROR_INVALID_VALUE, "0 bytes");
  if (!MayLock(bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  *address = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (*address == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  AddRange({reinterpret_cast<uintptr_t>(*address), bytes, RangeKind::kHost, kAllGpus, kAllGpus,
            nullptr});
  CountCreated("allocations of host memory (cuMemFreeHost is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemFreeHost(void* address) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const auto begin = reinterpret_cast<uintptr_t>(address);
  const Range* const range = FindRange(begin);
  if (range == nullptr || range->begin != begin || range->kind != RangeKind::kHost) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not an address of cuMemHostAlloc");
  }
  ::munmap(address, range->bytes);
  RemoveRange(begin);
  CountDestroyed("allocations of host memory (cuMemFreeHost is missing)");
  return CUDA_SUCCESS;
}

// Host and GPUs use it under the same address. Nothing moves, and the driver always says that the
// memory is on the host: a real one says so after the host has used it.
CUresult cuMemAllocManaged(CUdeviceptr* address, size_t bytes, unsigned) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  if (bytes == 0) return Misuse(CUDA_ERROR_INVALID_VALUE, "0 bytes");
  void* const memory =
      ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  *address = reinterpret_cast<CUdeviceptr>(memory);
  AddRange({*address, bytes, RangeKind::kManaged, kAllGpus, kAllGpus, nullptr, CurrentContext()});
  CountCreated("allocations of GPU memory (cuMemFree is missing)");
  return CUDA_SUCCESS;
}

// Kernels reach the memory only with the flag DEVICEMAP, and those of other contexts only with
// PORTABLE. Many real systems are more generous, but CUDA does not promise it.
CUresult cuMemHostRegister(void* address, size_t bytes, unsigned flags) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const auto begin = reinterpret_cast<uintptr_t>(address);
  const Pages pages(begin, bytes);
  if (bytes == 0 || !AreMapped(pages) || IsGpuAddress(begin)) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not memory of this process");
  }
  if (RangesOverlap(pages.begin, pages.count * kPageBytes)) {
    return Misuse(CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED, "a page of it is registered already");
  }
  if (!MayLock(bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
  const uint32_t gpus = (flags & CU_MEMHOSTREGISTER_DEVICEMAP) == 0  ? 0
                        : (flags & CU_MEMHOSTREGISTER_PORTABLE) == 0 ? 1u << CurrentContext()->gpu
                                                                     : kAllGpus;
  const bool read_only = (flags & CU_MEMHOSTREGISTER_READ_ONLY) != 0;
  AddRange({begin, bytes, RangeKind::kRegistered, gpus, read_only ? 0 : gpus, nullptr});
  CountCreated("registrations of host memory (cuMemHostUnregister is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemHostUnregister(void* address) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const auto begin = reinterpret_cast<uintptr_t>(address);
  const Range* const range = FindRange(begin);
  if (range == nullptr || range->begin != begin || range->kind != RangeKind::kRegistered) {
    return Misuse(CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED, "not an address of cuMemHostRegister");
  }
  const bool mapped = AreMapped(Pages(begin, range->bytes));
  RemoveRange(begin);
  CountDestroyed("registrations of host memory (cuMemHostUnregister is missing)");
  return mapped ? CUDA_SUCCESS
                : Misuse(CUDA_SUCCESS, "the memory was unmapped before it was unregistered");
}

CUresult cuMemHostGetDevicePointer(CUdeviceptr* gpu_address, void* address, unsigned flags) {
  GPU_DOUBLE_CALL(kContext)
  const Range* const range = FindRange(reinterpret_cast<uintptr_t>(address));
  if (range == nullptr || !range->IsHostMemory() || range->readers == 0 || flags != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not host memory that is mapped for GPUs");
  }
  *gpu_address = reinterpret_cast<CUdeviceptr>(address);
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
