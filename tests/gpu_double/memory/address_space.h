// The addresses that GPUs can reach, and how the double reaches the same memory.
//
// GPU memory is mapped twice. The program knows the first address; there the host may not read or
// write. The second one, the alias, is for the double and its kernels. It lies at a fixed distance.
// Page-locked host memory has one address for all.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

#include "tests/gpu_double/memory/physical_memory.h"

struct CUctx_st;

namespace weightmesh::gpu_double {

enum class RangeKind {
  kAllocated,   // GPU memory of cuMemAlloc
  kMapped,      // GPU memory of cuMemMap
  kHost,        // of cuMemHostAlloc
  kRegistered,  // of cuMemHostRegister
  kManaged,     // of cuMemAllocManaged
};

// Memory that a GPU can reach.
struct Range {
  uintptr_t begin = 0;
  size_t bytes = 0;
  RangeKind kind = RangeKind::kAllocated;
  uint32_t readers = 0;  // bit i: GPU i may read it
  uint32_t writers = 0;
  std::shared_ptr<PhysicalMemory> memory;  // null for host memory
  CUctx_st* context = nullptr;             // in which it was allocated; null for that of cuMemMap
  unsigned long long id = 0;               // set by AddRange; never used twice

  uintptr_t end() const { return begin + bytes; }
  bool IsHostMemory() const { return memory == nullptr; }
};

// The range that holds `address`, or null. Valid until it is removed.
Range* FindRange(uintptr_t address);
bool RangesOverlap(uintptr_t begin, size_t bytes);
// REQUIRES: it overlaps none.
void AddRange(Range range);
void RemoveRange(uintptr_t begin);
// Of all page-locked host memory.
size_t LockedBytes();

// Reserves addresses of GPU memory, with a guard behind them. They are never used twice, so that a
// use after free is seen. 0 if there are no more.
uintptr_t ReserveGpuAddresses(size_t bytes, size_t alignment);
// Whether `address` is one of GPU memory, used or not.
bool IsGpuAddress(uintptr_t address);
// The alias of an address of GPU memory.
uintptr_t AliasOf(uintptr_t gpu_address);
// Makes memory reachable through its alias, and no longer reachable. Whole pages.
bool MapAlias(uintptr_t gpu_address, const PhysicalMemory& memory);
void UnmapAlias(uintptr_t gpu_address, size_t bytes);
void ProtectAlias(uintptr_t gpu_address, size_t bytes, bool read, bool write);

// The answer to: may GPU `gpu` read or write these bytes? If so, `host` is where the double reaches
// them, and `range` is what holds the first one. If not, `host` is 0 and `why` says what they are.
struct Access {
  uintptr_t host = 0;
  uintptr_t address = 0;  // in `range`: no alias
  const Range* range = nullptr;
  const char* why = "";
};
// `address` may also be an alias.
Access AccessOf(int gpu, uintptr_t address, size_t bytes, bool write);

}  // namespace weightmesh::gpu_double
