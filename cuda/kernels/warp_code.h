// Quantizes and decodes one *block* of 128 values in the registers of a warp, for the kernels of
// local_steps="auto". It gives the same bits as the CPU reference in cuda/arithmetic/update_code.h.
//
// An encoded block is a scale of 2 bytes, and then a *code* of 2, 4 or 8 bits for each value. With
// 32 bits it is just the floats. In a *sparse* block the levels are whole multiples of the scale,
// and the code 0 stands for kPruned, a weight that is exactly 0. A dense block (2 bits only) has
// the levels ±0.5 and ±1.5. A *piece* is a header followed by the blocks of one tile of a tensor.
//
// Lane j has the values j, j + 32, j + 64 and j + 96. So a warp reads and writes adjacent
// addresses, and each byte of the block belongs to one lane.
//
// The entry points are EncodeInWarp and DecodeInWarp. The choice of the scale is shared with the
// CPU: WriteScale writes it, and returns the Levels that turn a value v into its code, which is
// (int(v · factor) + shift) >> 9, and at least `lowest`.
#pragma once

#include "cuda/arithmetic/update_code.h"
#include "cuda/kernels/device_language.h"

namespace weightmesh::update_code {

constexpr uint32_t kLanes = 32;
constexpr uint32_t kAllLanes = 0xffffffff;
constexpr uint32_t kOfLane = kBlock / kLanes;  // the values of one lane

using LaneValues = float[kOfLane];

// The place in the block of this lane's value or byte k.
__device__ __forceinline__ uint32_t InBlock(uint32_t k) {
  return threadIdx.x % kLanes + k * kLanes;
}

// The sum and the maximum over the warp. All lanes must call them, and all get the result. Before
// compute capability 8.0 there is no instruction for that.
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 800
__device__ __forceinline__ int32_t WarpSum(int32_t value) {
  for (int bit = kLanes / 2; bit > 0; bit /= 2) value += __shfl_xor_sync(kAllLanes, value, bit);
  return value;
}
__device__ __forceinline__ int32_t WarpMost(int32_t value) {
  for (int bit = kLanes / 2; bit > 0; bit /= 2)
    value = Most(value, __shfl_xor_sync(kAllLanes, value, bit));
  return value;
}
#else
__device__ __forceinline__ int32_t WarpSum(int32_t value) {
  return __reduce_add_sync(kAllLanes, value);
}
__device__ __forceinline__ int32_t WarpMost(int32_t value) {
  return __reduce_max_sync(kAllLanes, value);
}
#endif

// Where the block that begins with value `first` lies in its piece.
__device__ __forceinline__ size_t BlockOffset(uint32_t first, uint32_t bits) {
  return sizeof(Header) + size_t{first / kBlock} * BlockBytes(bits);
}

// These two move `count` floats. LoadInWarp pads the block with zeros.
__device__ __forceinline__ void LoadInWarp(const float* from, uint32_t count, LaneValues& values) {
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k)
    values[k] = InBlock(k) < count ? __ldcs(from + InBlock(k)) : 0;
}
__device__ __forceinline__ void StoreInWarp(const LaneValues& values, uint32_t count, float* to) {
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    if (InBlock(k) < count) __stcs(to + InBlock(k), values[k]);
  }
}

// Writes the scale, and rounds each value to its code, in fixed point with 9 fractional bits.
template <uint32_t kBits>
__device__ __forceinline__ void PackInWarp(const LaneValues& values, const Sizes& sizes,
                                           uint32_t count, uint8_t* block) {
  constexpr uint32_t kBytes = kBits * kOfLane / 8;
  uint8_t scale[2];
  const Levels levels = WriteScale<kBits>(sizes, count, scale);
  if (InBlock(0) < 2) __stcs(block + InBlock(0), InBlock(0) == 0 ? scale[0] : scale[1]);
  int32_t bytes[kBytes] = {};
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    const int32_t level = (static_cast<int32_t>(values[k] * levels.factor) + levels.shift) >> 9;
    const int32_t code = Least(Most(level, levels.lowest), (1 << kBits) - 1);
    bytes[k % kBytes] |= (Fp32Bits(values[k]) == kPruned ? 0 : code) << (k / kBytes * kBits);
  }
#pragma unroll
  for (uint32_t k = 0; k < kBytes; ++k)
    __stcs(block + 2 + InBlock(k), static_cast<uint8_t>(bytes[k]));
}

// Encodes a block, and returns its largest magnitude and its sum of squares. The scale is chosen
// from the *sizes*, which are the magnitudes as integers of at most 1024. Integer sums are exact in
// any order. Nothing is quantized if a value is not finite. All lanes must call it.
__device__ __forceinline__ Magnitudes EncodeInWarp(const LaneValues& values, uint32_t count,
                                                   uint32_t bits, uint8_t* block) {
  int32_t top = 0;
#pragma unroll
  for (const float value : values)
    top = Most(top, static_cast<int32_t>(Fp32Bits(value) & kMagnitude));
  top = WarpMost(top);
  if (bits == 32) StoreInWarp(values, count, reinterpret_cast<float*>(block));
  // `top` is a float's bit pattern, so NaN and infinity exceed the limit.
  if (top > kLargest) return {top, 0};
  // The sum of the sizes stays below this. So the bits above it can count the zeros, which saves
  // one reduction.
  constexpr int32_t kZero = 1 << 20;
  const float factor = SizeFactor(top);
  int32_t sum = 0;
  int32_t squares = 0;
#pragma unroll
  for (const float value : values) {
    const uint32_t magnitude = Fp32Bits(value) & kMagnitude;
    const auto size = static_cast<int32_t>(Fp32FromBits(magnitude) * factor);
    sum += magnitude == 0 ? kZero : size;
    squares += size * size;
  }
  sum = WarpSum(sum);
  // The padding of a partial block is 0, too, and does not count.
  const bool has_zeros = static_cast<uint32_t>(sum / kZero) > kBlock - count;
  const Sizes sizes = {top, sum % kZero, WarpSum(squares), has_zeros};
  if (bits == 2) PackInWarp<2>(values, sizes, count, block);
  if (bits == 4) PackInWarp<4>(values, sizes, count, block);
  if (bits == 8) PackInWarp<8>(values, sizes, count, block);
  return MagnitudesOf(sizes);
}

// The inverse of PackInWarp.
template <uint32_t kBits>
__device__ __forceinline__ void UnpackInWarp(const uint8_t* block, LaneValues& values) {
  constexpr uint32_t kBytes = kBits * kOfLane / 8;
  const uint8_t scale[] = {__ldcs(block), __ldcs(block + 1)};
  int32_t bytes[kBytes];
#pragma unroll
  for (uint32_t k = 0; k < kBytes; ++k) bytes[k] = __ldcs(block + 2 + InBlock(k));
  // The code that stands for 0. In a dense block it lies between two codes.
  const float middle = static_cast<float>(1 << (kBits - 1)) - (IsSparse(scale) ? 0 : 0.5F);
#pragma unroll
  for (uint32_t k = 0; k < kOfLane; ++k) {
    const int32_t code = bytes[k % kBytes] >> (k / kBytes * kBits) & ((1 << kBits) - 1);
    const float value = __fmul_rn(static_cast<float>(code) - middle, ScaleOf(scale));
    values[k] = IsSparse(scale) && code == 0 ? Fp32FromBits(kPruned) : value;
  }
}

// Decodes the block that begins with value `first`. The piece's first byte gives its bits per
// value, and 0 bits decode as zeros.
__device__ __forceinline__ void DecodeInWarp(const uint8_t* piece, uint32_t first, uint32_t count,
                                             LaneValues& values) {
  const uint32_t bits = __ldcs(piece);
  const uint8_t* const block = piece + BlockOffset(first, bits);
  if (bits == 2) return UnpackInWarp<2>(block, values);
  if (bits == 4) return UnpackInWarp<4>(block, values);
  if (bits == 8) return UnpackInWarp<8>(block, values);
  LoadInWarp(reinterpret_cast<const float*>(block), bits == 32 ? count : 0, values);
}

}  // namespace weightmesh::update_code
