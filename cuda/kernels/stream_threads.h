// Device functions that the kernels of stream_publish.h and stream_apply.h share. Those kernels
// sync one fragment of the model per round. Each of their CUDA blocks has kRangeThreads threads,
// and works on a *range* of up to 2,048 weights, or on a *piece*, which is one tensor's part of a
// range. The functions here read the tables that describe those, and reduce values over the threads
// of a block. Included by kernels.cu.
#pragma once

#include "cuda/kernels/device_language.h"
#include "cuda/kernels/stream_call.h"

namespace weightmesh::gpu {

// These two copy a struct from and to a table in global memory. They go 32 bits at a time, because
// the streaming loads and stores (__ldcs, __stcs) take only basic types.
template <typename Element>
__device__ __forceinline__ Element ReadElement(const Element* address) {
  uint32_t words[sizeof(Element) / 4];
#pragma unroll
  for (uint32_t k = 0; k < sizeof(Element) / 4; ++k) {
    words[k] = __ldcs(reinterpret_cast<const uint32_t*>(address) + k);
  }
  Element element;
  memcpy(static_cast<void*>(&element), words, sizeof words);
  return element;
}
template <typename Element>
__device__ __forceinline__ void WriteElement(Element* address, const Element& element) {
  uint32_t words[sizeof(Element) / 4];
  memcpy(words, &element, sizeof words);
#pragma unroll
  for (uint32_t k = 0; k < sizeof(Element) / 4; ++k) {
    __stcs(reinterpret_cast<uint32_t*>(address) + k, words[k]);
  }
}

// The first weight of a piece.
__device__ __forceinline__ float* WeightsOf(const StreamCall& call, const StreamPiece& piece) {
  return ReadElement(call.tensors + piece.tensor) + piece.offset;
}

__device__ __forceinline__ int32_t LargerOf(int32_t a, int32_t b) { return a > b ? a : b; }

// The values that are reduced over the threads of a block. Each kernel uses some of them. Floats
// whose extremes are wanted are held as integers that sort the same way.
struct RangeTotals {
  uint32_t check;     // a checksum of the high bits that the formats mod4 and mod8 do not send
  int32_t largest;    // the largest magnitude
  int32_t move;       // the largest distance from the outer optimizer's buffer
  float squared;      // a sum of squares
  Int8Extent extent;  // the lowest and the highest weight
};
__device__ __forceinline__ RangeTotals NoTotals() { return {0, 0, 0, 0, Int8ExtentOfNone()}; }

__device__ __forceinline__ void AddTotals(const RangeTotals& more, RangeTotals* totals) {
  totals->check += more.check;
  totals->largest = LargerOf(totals->largest, more.largest);
  totals->move = LargerOf(totals->move, more.move);
  totals->squared += more.squared;
  if (more.extent.low < totals->extent.low) totals->extent.low = more.extent.low;
  if (more.extent.high > totals->extent.high) totals->extent.high = more.extent.high;
}

// Reduces in two stages and in a fixed order, so the float sum is reproducible. All kRangeThreads
// threads must call it, and all get the result.
__device__ __forceinline__ RangeTotals TotalsOfThreads(const RangeTotals& own) {
  constexpr uint32_t kGroups = 8;
  __shared__ RangeTotals of_threads[kRangeThreads];
  __shared__ RangeTotals of_groups[kGroups];
  of_threads[threadIdx.x] = own;
  __syncthreads();
  if (threadIdx.x < kGroups) {
    RangeTotals group = NoTotals();
    for (uint32_t k = threadIdx.x; k < kRangeThreads; k += kGroups) {
      AddTotals(of_threads[k], &group);
    }
    of_groups[threadIdx.x] = group;
  }
  __syncthreads();
  RangeTotals all = NoTotals();
  for (const RangeTotals& group : of_groups) AddTotals(group, &all);
  return all;
}

}  // namespace weightmesh::gpu
