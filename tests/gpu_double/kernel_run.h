// One launch of a kernel: the grid, the current thread, and the check of addresses.
#pragma once

#include <cuda.h>

#include <cstdint>
#include <functional>
#include <string>

#include "tests/gpu_double/fibers.h"

struct KernelIndex {
  uint32_t x, y, z;
};
// As kernels see them. Only x is used.
extern KernelIndex threadIdx;
extern KernelIndex blockIdx;

namespace weightmesh::gpu_double {

// Memory that the running kernel has used, so that not every access needs a search.
struct Window {
  uintptr_t begin = 1;
  uintptr_t end = 0;
  uintptr_t distance = 0;  // to add to an address
  bool writable = false;
  uint64_t* bus_bytes = nullptr;  // counts the accesses, if this is host memory
};
constexpr size_t kWindows = 256;  // by address / 4 KiB
extern Window windows[kWindows];

// Ends the kernel if its GPU may not do this.
Window OpenWindow(uintptr_t address, size_t bytes, bool write);

// Where the host reaches what the kernel calls `address`. Ends the kernel if the address is not
// aligned or the GPU may not use it.
template <typename T>
inline T* Checked(T* pointer, bool write) {
  const auto address = reinterpret_cast<uintptr_t>(pointer);
  Window& window = windows[address / 4096 % kWindows];
  if (address < window.begin || address + sizeof(T) > window.end || write > window.writable ||
      address % sizeof(T) != 0) {
    window = OpenWindow(address, sizeof(T), write);
  }
  if (window.bus_bytes != nullptr) *window.bus_bytes += sizeof(T);
  return reinterpret_cast<T*>(address + window.distance);
}

constexpr uint32_t kWarpLanes = 32;

struct WarpValues {
  int32_t of_lanes[kWarpLanes];
  int32_t sum;
  int32_t most;
};

// What the lanes of this thread's warp have passed, until the thread's next call. Ends the kernel
// unless the mask `lanes` names all of them, and all of them come.
const WarpValues& MeetInWarp(uint32_t lanes, int32_t value);

struct Grid {
  uint32_t blocks = 0;
  uint32_t threads = 0;
};

// Runs `body` for every thread of the grid. Returns an error that stays.
CUresult RunKernel(int gpu, const Grid& grid, const std::function<void()>& body);

}  // namespace weightmesh::gpu_double
