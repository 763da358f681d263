// Runs the blocks of a grid one after another, and reports what its threads do wrong.
#include "tests/gpu_double/kernel_run.h"

#include <algorithm>
#include <cstdio>
#include <numeric>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/counts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/memory/fault_guard.h"
#include "tests/gpu_double/report.h"

KernelIndex threadIdx;
KernelIndex blockIdx;

namespace weightmesh::gpu_double {

Window windows[kWindows];

namespace {

int running_gpu = 0;

// What ended the kernel. No std::string, because the jump out of the kernel runs no destructors.
CUresult problem = CUDA_SUCCESS;
char problem_text[200];

struct Warp {
  uint32_t arrivals;
  WarpValues meetings[2];  // a lane may come to the next one while others still read the last one
};
Warp warps[kFibersMax / kWarpLanes];

uint64_t* Random() {
  static uint64_t state = static_cast<uint64_t>(NumberSetting("SEED", 1));
  return &state;
}

void RunBlocks(const Grid& grid, const std::function<void()>& body) {
  Order order(grid.blocks, Random());
  for (uint32_t i = 0; i < grid.blocks; ++i) {
    blockIdx.x = order.Next();
    RunFibers(grid.threads, Random(), body, [](uint32_t fiber) { threadIdx.x = fiber; });
  }
}

}  // namespace

Window OpenWindow(uintptr_t address, size_t bytes, bool write) {
  const Access access = AccessOf(running_gpu, address, bytes, write);
  const bool is_aligned = address % bytes == 0;
  if (access.host == 0 || !is_aligned) {
    problem = is_aligned ? CUDA_ERROR_ILLEGAL_ADDRESS : CUDA_ERROR_MISALIGNED_ADDRESS;
    std::snprintf(problem_text, sizeof problem_text, "%s %zu bytes at %#zx, %s",
                  write ? "writes" : "reads", bytes, static_cast<size_t>(address),
                  is_aligned ? access.why : "which is not aligned");
    LeaveGuarded();
  }
  const uintptr_t begin = address - (access.address - access.range->begin);
  return {begin, begin + access.range->bytes, access.host - address,
          (access.range->writers >> running_gpu & 1) != 0,
          access.range->IsHostMemory() ? &cuDoubleCounts()->bus_bytes : nullptr};
}

const WarpValues& MeetInWarp(uint32_t lanes, int32_t value) {
  Warp& warp = warps[threadIdx.x / kWarpLanes];
  const uint32_t meeting = warp.arrivals / kWarpLanes;
  WarpValues& values = warp.meetings[meeting % 2];
  values.of_lanes[threadIdx.x % kWarpLanes] = value;
  if (++warp.arrivals % kWarpLanes == 0) {
    values.sum =
        static_cast<int32_t>(std::accumulate(values.of_lanes, std::end(values.of_lanes), 0U));
    values.most = std::ranges::max(values.of_lanes);
  }
  YieldFiber();
  if (lanes != UINT32_MAX || warp.arrivals / kWarpLanes == meeting) {
    problem = CUDA_ERROR_ILLEGAL_INSTRUCTION;
    std::snprintf(problem_text, sizeof problem_text, "meets only a part of its warp");
    LeaveGuarded();
  }
  return values;
}

CUresult RunKernel(int gpu, const Grid& grid, const std::function<void()>& body) {
  running_gpu = gpu;
  problem = CUDA_ERROR_ILLEGAL_ADDRESS;
  std::snprintf(problem_text, sizeof problem_text, "touches memory that is not mapped");
  std::fill(std::begin(windows), std::end(windows), Window{});
  for (Warp& warp : warps) warp.arrivals = 0;
  if (RunGuarded([&] { RunBlocks(grid, body); })) return CUDA_SUCCESS;
  DropFibers();
  return Misuse(problem, "block " + std::to_string(blockIdx.x) + ", thread " +
                             std::to_string(threadIdx.x) + ": " + problem_text);
}

}  // namespace weightmesh::gpu_double
