// GPU memory: cuMemAlloc, and the functions of CUDA's virtual memory management.
#include "tests/gpu_double/memory/gpu_memory.h"

#include <cuda.h>
#include <fcntl.h>
#include <sys/mman.h>

#include <map>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/report.h"
#include "tests/gpu_double/streams.h"

namespace weightmesh::gpu_double {
namespace {

constexpr size_t kGranularity = 2 << 20;  // of memory that is mapped, as the driver recommends it
constexpr size_t kSmallGranularity = 64 << 10;  // the least without GPUDirect RDMA
constexpr size_t kPageBytes = 4096;
constexpr size_t kAllocationAlignment = 256;

std::map<CUmemGenericAllocationHandle, Handle>& Handles() {
  static auto* const handles = new std::map<CUmemGenericAllocationHandle, Handle>;
  return *handles;
}

std::map<uintptr_t, size_t>& Reservations() {
  static auto* const reservations = new std::map<uintptr_t, size_t>;
  return *reservations;
}

size_t RoundUp(size_t bytes, size_t unit) { return (bytes + unit - 1) / unit * unit; }

bool IsReserved(uintptr_t begin, size_t bytes) {
  const auto next = Reservations().upper_bound(begin);
  return next != Reservations().begin() &&
         begin + bytes <= std::prev(next)->first + std::prev(next)->second;
}

size_t LeastGranularity(const CUmemAllocationProp& wanted) {
  return wanted.allocFlags.gpuDirectRDMACapable != 0 ? kGranularity : kSmallGranularity;
}

// The GPU of a location. -1 if it is none.
int GpuOf(const CUmemLocation& location) {
  const auto& visible = VisibleGpus();
  if (location.type != CU_MEM_LOCATION_TYPE_DEVICE || location.id < 0 ||
      location.id >= static_cast<int>(visible.size())) {
    return -1;
  }
  return visible[location.id];
}

}  // namespace

CUmemGenericAllocationHandle AddHandle(Handle handle) {
  static CUmemGenericAllocationHandle last = 1000;
  CountCreated("handles of GPU memory (cuMemRelease is missing)");
  Handles()[++last] = std::move(handle);
  return last;
}

const Handle* FindHandle(CUmemGenericAllocationHandle handle) {
  const auto found = Handles().find(handle);
  return found == Handles().end() ? nullptr : &found->second;
}

extern "C" {

CUresult cuMemGetInfo(size_t* free, size_t* total) {
  GPU_DOUBLE_CALL(kContext)
  *free = FreeGpuMemoryBytes(CurrentContext()->gpu);
  *total = GpuMemoryBytes();
  return CUDA_SUCCESS;
}

// The memory ends where its last page ends, so that a kernel that runs over the end is seen even
// where it reads without __ldcs.
CUresult cuMemAlloc(CUdeviceptr* address, size_t bytes) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  if (bytes == 0) return Misuse(CUDA_ERROR_INVALID_VALUE, "0 bytes");
  const int gpu = CurrentContext()->gpu;
  const size_t all = RoundUp(bytes, kPageBytes);
  const auto memory = PhysicalMemory::Allocate(gpu, all);
  if (memory == nullptr) return CUDA_ERROR_OUT_OF_MEMORY;
  const uintptr_t first_page = ReserveGpuAddresses(all, kPageBytes);
  if (first_page == 0 || !MapAlias(first_page, *memory)) return CUDA_ERROR_OUT_OF_MEMORY;
  memory->CloseDescriptor();
  *address = first_page + all - RoundUp(bytes, kAllocationAlignment);
  AddRange(
      {*address, bytes, RangeKind::kAllocated, 1u << gpu, 1u << gpu, memory, CurrentContext()});
  CountCreated("allocations of GPU memory (cuMemFree is missing)");
  return CUDA_SUCCESS;
}

// Does not wait for queued work. If that still uses the memory, it fails.
CUresult cuMemFree(CUdeviceptr address) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  if (address == 0) return CUDA_SUCCESS;
  const Range* const range = FindRange(address);
  if (range == nullptr || range->begin != address ||
      (range->kind != RangeKind::kAllocated && range->kind != RangeKind::kManaged)) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not an address of cuMemAlloc");
  }
  if (range->kind == RangeKind::kManaged) {
    ::munmap(reinterpret_cast<void*>(address), range->bytes);
  } else {
    UnmapAlias(address / kPageBytes * kPageBytes, range->memory->bytes());
  }
  RemoveRange(address);
  CountDestroyed("allocations of GPU memory (cuMemFree is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationGranularity(size_t* granularity, const CUmemAllocationProp* wanted,
                                       CUmemAllocationGranularity_flags flag) {
  GPU_DOUBLE_CALL(kInit)
  if (GpuOf(wanted->location) < 0) return CUDA_ERROR_INVALID_VALUE;
  *granularity =
      flag == CU_MEM_ALLOC_GRANULARITY_RECOMMENDED ? kGranularity : LeastGranularity(*wanted);
  return CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t bytes,
                     const CUmemAllocationProp* wanted, unsigned long long flags) {
  GPU_DOUBLE_UNSAFE_CALL(kInit)
  const int gpu = GpuOf(wanted->location);
  if (gpu < 0 || wanted->type != CU_MEM_ALLOCATION_TYPE_PINNED || flags != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "type, location or flags are wrong");
  }
  if (bytes == 0 || bytes % LeastGranularity(*wanted) != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "the size is no multiple of the granularity");
  }
  if ((wanted->requestedHandleTypes & ~CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR) != 0) {
    return CUDA_ERROR_NOT_SUPPORTED;
  }
  auto memory = PhysicalMemory::Allocate(gpu, bytes);
  if (memory == nullptr) return CUDA_ERROR_OUT_OF_MEMORY;
  *handle = AddHandle({std::move(memory), *wanted});
  return CUDA_SUCCESS;
}

// The memory lives on while it is mapped somewhere, in any process.
CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  GPU_DOUBLE_CALL(kInit)
  if (Handles().erase(handle) == 0) return Misuse(CUDA_ERROR_INVALID_VALUE, "unknown handle");
  CountDestroyed("handles of GPU memory (cuMemRelease is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemExportToShareableHandle(void* descriptor, CUmemGenericAllocationHandle handle,
                                      CUmemAllocationHandleType type, unsigned long long) {
  GPU_DOUBLE_CALL(kInit)
  const Handle* const found = FindHandle(handle);
  if (found == nullptr) return Misuse(CUDA_ERROR_INVALID_VALUE, "unknown handle");
  if (type != CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR ||
      (found->wanted.requestedHandleTypes & type) == 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "the allocation was not made for this handle type");
  }
  const int copy = ::fcntl(found->memory->descriptor(), F_DUPFD_CLOEXEC, 3);
  if (copy < 0) return CUDA_ERROR_OPERATING_SYSTEM;
  *static_cast<int*>(descriptor) = copy;
  return CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle* handle, void* descriptor,
                                        CUmemAllocationHandleType type) {
  GPU_DOUBLE_CALL(kInit)
  auto memory = PhysicalMemory::Import(static_cast<int>(reinterpret_cast<intptr_t>(descriptor)));
  if (type != CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR || memory == nullptr) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not a descriptor of GPU memory");
  }
  CUmemAllocationProp wanted = {};
  wanted.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  wanted.requestedHandleTypes = type;
  wanted.location = {CU_MEM_LOCATION_TYPE_DEVICE, DeviceOf(memory->gpu())};
  *handle = AddHandle({std::move(memory), wanted});
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t bytes, size_t alignment, CUdeviceptr,
                             unsigned long long flags) {
  GPU_DOUBLE_CALL(kInit)
  if (bytes == 0 || bytes % kSmallGranularity != 0 || flags != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "the size is no multiple of the granularity");
  }
  *address = ReserveGpuAddresses(bytes, alignment < kGranularity ? kGranularity : alignment);
  if (*address == 0) return CUDA_ERROR_OUT_OF_MEMORY;
  Reservations()[*address] = bytes;
  CountCreated("reserved address ranges (cuMemAddressFree is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t bytes) {
  GPU_DOUBLE_CALL(kInit)
  const auto reservation = Reservations().find(address);
  if (reservation == Reservations().end() || reservation->second != bytes) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not a range of cuMemAddressReserve");
  }
  if (RangesOverlap(address, bytes)) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "memory is still mapped there");
  }
  Reservations().erase(reservation);
  CountDestroyed("reserved address ranges (cuMemAddressFree is missing)");
  return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t bytes, size_t offset,
                  CUmemGenericAllocationHandle handle, unsigned long long flags) {
  GPU_DOUBLE_UNSAFE_CALL(kInit)
  const Handle* const found = FindHandle(handle);
  if (found == nullptr || offset != 0 || bytes != found->memory->bytes() || flags != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "map whole allocations, with offset 0 and no flags");
  }
  if (!IsReserved(address, bytes) || address % kGranularity != 0) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "the addresses are not reserved");
  }
  if (RangesOverlap(address, bytes)) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "memory is already mapped there");
  }
  if (!MapAlias(address, *found->memory)) return CUDA_ERROR_OUT_OF_MEMORY;
  ProtectAlias(address, bytes, false, false);
  AddRange({address, bytes, RangeKind::kMapped, 0, 0, found->memory});
  CountCreated("mappings of GPU memory (cuMemUnmap is missing)");
  return CUDA_SUCCESS;
}

// Does not wait for queued work. If that still uses the memory, it fails.
CUresult cuMemUnmap(CUdeviceptr address, size_t bytes) {
  GPU_DOUBLE_UNSAFE_CALL(kInit)
  const Range* const range = FindRange(address);
  if (range == nullptr || range->begin != address || range->bytes != bytes ||
      range->kind != RangeKind::kMapped) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "not a mapping of cuMemMap");
  }
  UnmapAlias(address, bytes);
  RemoveRange(address);
  CountDestroyed("mappings of GPU memory (cuMemUnmap is missing)");
  return CUDA_SUCCESS;
}

// Only for the GPU that holds the memory: the GPUs of the double are no peers.
CUresult cuMemSetAccess(CUdeviceptr address, size_t bytes, const CUmemAccessDesc* wanted,
                        size_t count) {
  GPU_DOUBLE_UNSAFE_CALL(kInit)
  for (uintptr_t next = address; next < address + bytes;) {
    Range* const range = FindRange(next);
    if (range == nullptr || range->begin != next || range->kind != RangeKind::kMapped) {
      return Misuse(CUDA_ERROR_INVALID_VALUE, "the range is not mapped");
    }
    for (size_t i = 0; i < count; ++i) {
      if (GpuOf(wanted[i].location) != range->memory->gpu()) {
        return Misuse(CUDA_ERROR_INVALID_DEVICE, "the memory is on another GPU");
      }
      const uint32_t gpu = 1u << range->memory->gpu();
      const bool write = wanted[i].flags == CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
      const bool read = write || wanted[i].flags == CU_MEM_ACCESS_FLAGS_PROT_READ;
      range->readers = read ? gpu : 0;
      range->writers = write ? gpu : 0;
      ProtectAlias(range->begin, range->bytes, read, write);
    }
    next = range->end();
  }
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
