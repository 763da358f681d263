// The quantizer for a run with a global model (in the manner of DiLoCo). It encodes the *updates*
// that replicas send, and the outer *steps* that come back, with 2, 4 or 8 bits for each value.
// CPUs and GPUs must get the same bits, so all sums are of integers, and all products that enter a
// sum are exact. WEIGHTMESH_ANYWHERE compiles a function for both.
//
// A *piece* is a part of one tensor. Its code is a Header, and then *blocks* of 128 values. A block
// has 2 bytes with its scale, and then the values' codes. Byte j of those holds the values j, j +
// bytes, j + 2·bytes and so on, which suits vector units. With 32 bits a block is its values,
// without scale and padding. The scale is a bf16, whose sign bit tells two kinds of block apart:
//
//   dense   Only with 2 bits: the levels are ±0.5 and ±1.5 times the scale, which is best for
//           normally distributed values.
//   sparse  The levels are whole multiples of the scale, including 0. The lowest code means that
//           the *weight* is exactly 0, as after pruning. It is decoded as -0, so it adds nothing.
//
// The caller writes the Header, calls EncodeBlock for each block, and reads it back by DecodeBlock.
// EncodeBlock measures the block's Sizes, from which WriteScale derives the Levels for Pack.
// Fp32Bits and Fp32FromBits are bit casts.
#pragma once

#include <cstdint>
#include <cstring>

#include "proto/byte_ranges.h"

namespace weightmesh::update_code {

// The values that share one scale. With 2 bits, that scale adds 6 % to their size. A larger block
// would let one outlier coarsen more values.
constexpr uint32_t kBlock = 128;
constexpr uint32_t kPieceMax = 1 << 16;  // the most values in a piece
// The rest are bit patterns of fp32. Magnitudes compare as their bits do.
constexpr uint32_t kPruned = 0x80000000;     // -0: marks a weight that is exactly 0
constexpr uint32_t kMagnitude = 0x7fffffff;  // masks the sign away
constexpr int32_t kSmallest = 0x0d800000;    // 2^-100; a block below it counts as zeros
constexpr int32_t kLargest = 0x7e000000;     // 2^125; a value above it counts as not finite

// Begins the code of each piece.
struct Header {
  uint8_t bits;   // of each value; 0: there are no values
  uint8_t flags;  // this and `note` are for the caller, and do not affect the values
  uint16_t note;  // a bf16
};

WEIGHTMESH_ANYWHERE constexpr uint32_t BlockBytes(uint32_t bits) {
  const uint32_t scale_bytes = bits % 32 != 0 ? 2 : 0;  // none with 0 or 32 bits
  return bits * kBlock / 8 + scale_bytes;
}
// The bytes of `count` values, without the header.
WEIGHTMESH_ANYWHERE constexpr uint32_t ValueBytes(uint32_t bits, uint32_t count) {
  return bits == 32 ? 4 * count : (count + kBlock - 1) / kBlock * BlockBytes(bits);
}
// The bytes of a whole piece: the header, the values, and padding to a multiple of 4.
WEIGHTMESH_ANYWHERE constexpr uint32_t PieceBytes(uint32_t bits, uint32_t count) {
  return 4 + ((ValueBytes(bits, count) + 3) & ~3U);
}

// Like std::min and std::max, for device code, too.
template <typename Value>
WEIGHTMESH_ANYWHERE Value Least(Value a, Value b) {
  return a < b ? a : b;
}
template <typename Value>
WEIGHTMESH_ANYWHERE Value Most(Value a, Value b) {
  return a > b ? a : b;
}

// What the encoding has measured in a block.
struct Magnitudes {
  int32_t largest;  // the largest magnitude, as bits
  float squared;    // the sum of the squares, to about 1 %
};

// Sums of floats would depend on their order. So a block's statistics use *sizes*: its magnitudes
// times this factor, truncated to integers of at most 1024.
WEIGHTMESH_ANYWHERE float SizeFactor(int32_t largest) {
  // The extra half keeps rounding from taking the largest value below 1024.
  return largest >= kSmallest ? 1024.5F / Fp32FromBits(largest) : 0;
}

// What the scale of a block depends on.
struct Sizes {
  int32_t largest;  // the largest magnitude, as bits
  int32_t sum;      // of the sizes
  int32_t squares;  // the sum of their squares
  bool has_zeros;   // some values are exactly 0
};

// The magnitude that a size of 1 stands for.
WEIGHTMESH_ANYWHERE float UnitOf(const Sizes& sizes) {
  return sizes.largest >= kSmallest ? Fp32FromBits(sizes.largest) * 0x1p-10F : 0;
}
WEIGHTMESH_ANYWHERE Magnitudes MagnitudesOf(const Sizes& sizes) {
  return {sizes.largest, static_cast<float>(sizes.squares) * UnitOf(sizes) * UnitOf(sizes)};
}

// How a block's values become codes: (int(value · factor) + shift) >> 9, and at least `lowest`.
// That is fixed point with 9 fractional bits, so no sum is rounded.
struct Levels {
  float factor;
  int32_t shift;
  int32_t lowest;
};

// Chooses the block's kind and scale, writes them into its first two bytes, and returns the
// matching Levels. With 4 or 8 bits the highest level is the largest magnitude. With 2 bits that
// would waste the few levels on outliers, so the scale follows the typical magnitude.
template <uint32_t kBits>
WEIGHTMESH_ANYWHERE Levels WriteScale(const Sizes& sizes, uint32_t count, uint8_t* block) {
  constexpr int32_t kMiddle = 1 << (kBits - 1);  // the code nearest to 0
  bool is_sparse = true;
  float scale = sizes.largest >= kSmallest ? Fp32FromBits(sizes.largest) / (kMiddle - 1) : 0;
  if (kBits == 2) {
    const auto sum = static_cast<float>(Most(sizes.sum, 1));
    // For normal values `typical` is 1.25 σ, and `spread`, its ratio to the mean magnitude, is
    // 1.57. A block that is far from that, or has zeros, is better served by a level at 0.
    const float typical = static_cast<float>(sizes.squares) / sum;
    const float spread = typical * static_cast<float>(count) / sum;
    is_sparse = sizes.has_zeros || spread > 2.75F || spread < 1.1F;
    scale = (is_sparse ? typical : 0.8F * typical) * UnitOf(sizes);
  }
  const uint32_t rounded = (Fp32Bits(scale) + 0x8000) >> 16;  // to bf16
  block[0] = static_cast<uint8_t>(rounded);
  block[1] = static_cast<uint8_t>(rounded >> 8 | (is_sparse ? 0x80 : 0));
  // The shift moves 0 to the middle code. A sparse block rounds to the nearest level by adding a
  // half, and reserves code 0 for pruned weights.
  return {rounded != 0 ? 512 / Fp32FromBits(rounded << 16) : 0,
          512 * kMiddle + (is_sparse ? 256 : 0), is_sparse ? 1 : 0};
}

WEIGHTMESH_ANYWHERE bool IsSparse(const uint8_t* block) { return (block[1] & 0x80) != 0; }
WEIGHTMESH_ANYWHERE float ScaleOf(const uint8_t* block) {
  return Fp32FromBits((block[0] | (block[1] & 0x7fU) << 8) << 16);
}

// Writes one block: its scale, and the codes of all kBlock values.
template <uint32_t kBits>
WEIGHTMESH_ANYWHERE void Pack(const float* __restrict values, const Sizes& sizes, uint32_t count,
                              uint8_t* __restrict block) {
  constexpr uint32_t kBytes = kBits * kBlock / 8;
  const Levels levels = WriteScale<kBits>(sizes, count, block);
  int32_t codes[kBlock];
  for (uint32_t i = 0; i < kBlock; ++i) {
    const int32_t level = (static_cast<int32_t>(values[i] * levels.factor) + levels.shift) >> 9;
    const int32_t code = Least(Most(level, levels.lowest), (1 << kBits) - 1);
    codes[i] = Fp32Bits(values[i]) == kPruned ? 0 : code;
  }
  for (uint32_t j = 0; j < kBytes; ++j) {
    int32_t byte = 0;
    for (uint32_t k = 0; k < 8 / kBits; ++k) byte |= codes[j + k * kBytes] << (k * kBits);
    block[2 + j] = static_cast<uint8_t>(byte);
  }
}

// Encodes one block with `bits` for each value. `values` has kBlock elements, of which those from
// `count` on are 0. If the result's `largest` is above kLargest, some value is not finite, and a
// quantized block is left unwritten.
WEIGHTMESH_ANYWHERE Magnitudes EncodeBlock(const float* __restrict values, uint32_t count,
                                           uint32_t bits, uint8_t* __restrict block) {
  int32_t top = 0;
  uint32_t zeros = 0;
  for (uint32_t i = 0; i < kBlock; ++i) {
    const auto magnitude = static_cast<int32_t>(Fp32Bits(values[i]) & kMagnitude);
    top = Most(top, magnitude);
    zeros += magnitude == 0 ? 1 : 0;
  }
  if (bits == 32) memcpy(block, values, sizeof(float) * count);
  if (top > kLargest) return {top, 0};
  const float factor = SizeFactor(top);
  int32_t sum = 0;
  int32_t squares = 0;
  for (uint32_t i = 0; i < kBlock; ++i) {
    const auto size = static_cast<int32_t>(Fp32FromBits(Fp32Bits(values[i]) & kMagnitude) * factor);
    sum += size;
    squares += size * size;
  }
  // The padding after `count` is zeros, too, and does not count.
  const Sizes sizes = {top, sum, squares, zeros > kBlock - count};
  if (bits == 2) Pack<2>(values, sizes, count, block);
  if (bits == 4) Pack<4>(values, sizes, count, block);
  if (bits == 8) Pack<8>(values, sizes, count, block);
  return MagnitudesOf(sizes);
}

// The inverse of Pack.
template <uint32_t kBits>
WEIGHTMESH_ANYWHERE void Unpack(const uint8_t* __restrict block, float* __restrict values) {
  constexpr uint32_t kBytes = kBits * kBlock / 8;
  const bool is_sparse = IsSparse(block);
  const float scale = ScaleOf(block);
  const float middle = static_cast<float>(1 << (kBits - 1)) - (is_sparse ? 0 : 0.5F);
  const int32_t pruned = is_sparse ? 0 : -1;  // the code of a pruned weight; a dense block has none
  int32_t bytes[kBytes];
  for (uint32_t j = 0; j < kBytes; ++j) bytes[j] = block[2 + j];
  for (uint32_t k = 0; k < 8 / kBits; ++k) {
    for (uint32_t j = 0; j < kBytes; ++j) {
      const int32_t code = bytes[j] >> (k * kBits) & ((1 << kBits) - 1);
      const uint32_t value = Fp32Bits((static_cast<float>(code) - middle) * scale);
      values[j + k * kBytes] = Fp32FromBits(code == pruned ? kPruned : value);
    }
  }
}

// Decodes the block that begins with value `first` of a piece, and has `count` values. It fills
// kBlock `values`.
WEIGHTMESH_ANYWHERE void DecodeBlock(const uint8_t* __restrict piece, uint32_t first,
                                     uint32_t count, float* __restrict values) {
  const uint32_t bits = piece[0];  // Header::bits
  const uint8_t* const block = piece + sizeof(Header) + size_t{first / kBlock} * BlockBytes(bits);
  if (bits == 2) return Unpack<2>(block, values);
  if (bits == 4) return Unpack<4>(block, values);
  if (bits == 8) return Unpack<8>(block, values);
  for (uint32_t i = 0; i < kBlock; ++i) values[i] = 0;
  if (bits == 32) memcpy(values, block, sizeof(float) * count);
}

// A value of the global model after a step. A pruned weight becomes 0. For a running statistic,
// such as BatchNorm's, the step is the new value itself.
WEIGHTMESH_ANYWHERE float AfterStep(float global, float step, bool is_statistic) {
  if (is_statistic) return step;
  return Fp32Bits(step) == kPruned ? 0 : global + step;
}

}  // namespace weightmesh::update_code
