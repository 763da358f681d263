// The CUDA kernels of local_steps="auto". There, every replica keeps a copy g of one shared model,
// besides its own weights x. EncodePiece quantizes x - g, which is the replica's *update*.
// ApplyToPiece adds *steps*, the replicas' averaged updates, to x, and subtracts its own update,
// which they contain. Both give exactly the bits of the CPU reference in
// cuda/arithmetic/update_passes.h.
//
// A *pass* describes that work for one *piece*, which is a tile of a tensor. One CUDA block runs
// one pass, and each of its warps handles one quantization block of 128 values at a time. A
// *statistic* is a buffer such as a running variance. Its update and its step are the value itself,
// and not a difference.
//
// Updates and steps are *codes*: quantized values behind a header. LaneValues holds a lane's four
// values of a quantization block, and InBlock(k) is the place of its k-th one. A Tile has the
// piece's first weight, its `columns`, the `stride` between its rows, and the `count` of its
// values. Extremes are held as integers that sort like the floats (OrderedBits).
#pragma once

#include "cuda/arithmetic/update_passes.h"
#include "cuda/kernels/device_language.h"
#include "cuda/kernels/warp_code.h"

namespace weightmesh::update_code {

// How many values all warps of a CUDA block handle together.
constexpr uint32_t kValuesAtOnce = kPassThreads / kLanes * kBlock;

// The first value of this warp's first quantization block.
__device__ __forceinline__ uint32_t FirstOfWarp() { return threadIdx.x / kLanes * kBlock; }

__device__ __forceinline__ float* WeightAt(const Tile& tile, uint32_t index) {
  return tile.weights + index / tile.columns * tile.stride + index % tile.columns;
}

__device__ __forceinline__ void LoadWeights(const Tile& tile, uint32_t first, LaneValues& x) {
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k)
    x[k] = first + InBlock(k) < tile.count ? __ldcs(WeightAt(tile, first + InBlock(k))) : 0;
}
__device__ __forceinline__ void StoreWeights(const Tile& tile, uint32_t first,
                                             const LaneValues& x) {
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    if (first + InBlock(k) < tile.count) __stcs(WeightAt(tile, first + InBlock(k)), x[k]);
  }
}

__device__ __forceinline__ bool IsZero(float value) { return (Fp32Bits(value) & kMagnitude) == 0; }

// x += steps - own update, for the quantization block that begins at `first`. Without `global`, the
// one step replaces x. With `moves_global`, g is a copy on the GPU, which gets the steps, too.
__device__ __forceinline__ void ApplyInWarp(const ApplyPass& pass, const Tile& tile,
                                            uint32_t first) {
  const uint32_t count = Least(kBlock, tile.count - first);
  const bool is_statistic = tile.is_statistic != 0;
  const bool moves_global = pass.moves_global != 0;
  LaneValues x;
  if (pass.global == nullptr) {
    DecodeInWarp(pass.steps[0], first, count, x);
    return StoreWeights(tile, first, x);
  }
  LoadWeights(tile, first, x);
  // g may be in host memory, across the bus, so a lane reads only the values that it needs.
  LaneValues g;
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    const bool is_needed = InBlock(k) < count && (moves_global || is_statistic || IsZero(x[k]));
    g[k] = is_needed ? __ldcs(pass.global + first + InBlock(k)) : 0;
  }
  LaneValues sum = {};
  for (uint32_t number = 0; number < pass.step_count; ++number) {
    LaneValues step;
    DecodeInWarp(pass.steps[number], first, count, step);
#pragma unroll
    for (uint32_t k = 0; k < kOfLane; ++k) {
      if (moves_global) g[k] = AfterStep(g[k], step[k], is_statistic);
      sum[k] = number == 0 ? step[k] : sum[k] + step[k];
    }
  }
  if (moves_global) StoreInWarp(g, count, pass.global + first);
  LaneValues own = {};
  // The first byte of a code is its bits per value, and 0 means no values. A statistic changes only
  // together with the replica's own update of it.
  if (pass.own != nullptr && __ldcs(pass.own) != 0) {
    DecodeInWarp(pass.own, first, count, own);
  } else if (is_statistic) {
    return;
  }
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    // A weight that the script has set to 0 stays 0, because its step is replaced by the own
    // update, which cancels. g has the steps already, so g == sum shows a weight that was 0 all
    // along.
    const bool is_pruned = IsZero(x[k]) && g[k] != sum[k];
    const float step = is_pruned ? own[k] : sum[k];
    const float gain = is_statistic ? g[k] : step;
    // A statistic stays between its old value and g. A weight does not pass the script's clamps.
    const float low = Least(x[k], is_statistic ? g[k] : pass.low);
    const float high = Most(x[k], is_statistic ? g[k] : pass.high);
    x[k] = Least(high, Most(low, x[k] + (gain - own[k])));
  }
  StoreWeights(tile, first, x);
}

// `pass` is a reference into the table. A copy would need a stack frame, because a loop indexes its
// steps.
__device__ __forceinline__ void ApplyToPiece(const ApplyPass& pass) {
  const Tile tile = pass.tile;
  for (uint32_t first = FirstOfWarp(); first < tile.count; first += kValuesAtOnce)
    ApplyInWarp(pass, tile, first);
}

// Encodes one quantization block of x - g, or of x itself if there is no `global`. A weight that is
// exactly 0 gets the special value kPruned. Returns the block's norm and extremes. All lanes must
// call it.
__device__ __forceinline__ Measure EncodeUpdateInWarp(const EncodePass& pass, uint32_t first) {
  const uint32_t count = Least(kBlock, pass.tile.count - first);
  LaneValues values;
  LaneValues g = {};
  LoadWeights(pass.tile, first, values);
  if (pass.global != nullptr) LoadInWarp(pass.global + first, count, g);
  int32_t low = INT32_MAX;
  int32_t high = INT32_MIN;
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    if (InBlock(k) >= count) continue;
    const float x = values[k];
    low = Least(low, OrderedBits(x));
    high = Most(high, OrderedBits(x));
    if (pass.global != nullptr) values[k] = IsZero(x) ? Fp32FromBits(kPruned) : x - g[k];
  }
  const Magnitudes found =
      EncodeInWarp(values, count, pass.bits, pass.code + BlockOffset(first, pass.bits));
  // The minimum over the warp is computed as the maximum of the inverted bits.
  // The two last fields count the blocks that reach each extreme.
  return {found.largest, found.squared, ~WarpMost(~low), WarpMost(high), 1, 1};
}

// Encodes a piece, and writes its norm and extremes to `result`.
__device__ __forceinline__ void EncodePiece(EncodePass pass, Measure* result) {
  __shared__ Measure of_blocks[kPieceMax / kBlock];
  for (uint32_t first = FirstOfWarp(); first < pass.tile.count; first += kValuesAtOnce) {
    const Measure measure = EncodeUpdateInWarp(pass, first);
    if (InBlock(0) == 0) of_blocks[first / kBlock] = measure;
  }
  __syncthreads();
  if (threadIdx.x != 0) return;
  // One thread adds up the blocks in the CPU's order, because a float sum depends on the order.
  Measure sum = NoMeasure();
  for (uint32_t k = 0; k * kBlock < pass.tile.count; ++k) sum = Joined(sum, of_blocks[k]);
  *result = sum;
}

}  // namespace weightmesh::update_code
