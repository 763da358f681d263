// The CPU loops of a sync in which replicas average their whole models pairwise. The trainer's fp32
// weights are converted to the *wire* format: by Encode to fp32 or bf16, and by MeasureInt8 and
// EncodeInt8 to int8. Mix moves them towards a peer's:
//
//   weights += alpha · (peer's wire value - own wire value)
//
// It also sums the squared differences, which estimate how far apart the replicas are. In int8, a
// *range* of neighboring weights shares one offset and step.
//
// This file is compiled once for each instruction set, and all versions must give the same bits. So
// sums have a fixed number of lanes, and the build uses -ffp-contract=off, because a fused
// multiply-add rounds differently. Every function is static or always inlined (WEIGHTMESH_LOOP), so
// that the linker cannot mix the versions.
//
// The entry points are Encode, MeasureInt8, EncodeInt8 and Mix, which callers reach through the
// table of MakeKernels. An int8 byte stands for `base` + byte · `step` of its Int8Range. A MixRun
// is a contiguous series of `weights`, with the `own` and the `peer` wire values. DifferenceLanes
// holds the sums of squares: `short_sums` in fp32, and `long_sums` in double.
#pragma once

#define XXH_INLINE_ALL
#include <xxhash.h>

#include <cstdint>
#include <cstring>

#include "client/src/kernels/stream_loops.h"

namespace weightmesh::client::loops {

constexpr uint32_t kFp32Exponent = 0x7f800000;
constexpr uint32_t kFp32Magnitude = 0x7fffffff;
constexpr uint32_t kBf16Overflow = 0x7f7f8000;  // fp32 from here on is nearest to bf16's infinity
constexpr uint32_t kBf16Quiet = 0x0040;

// The square of a difference. Tiny ones count as 0, because subnormal squares are slow on some
// CPUs.
WEIGHTMESH_LOOP float SquareOf(float difference) {
  const bool counts = (Fp32Bits(difference) & kFp32Magnitude) >= kSmallestDifference;
  return counts ? difference * difference : 0.0f;
}

// Copies the weights, and returns whether all are finite.
WEIGHTMESH_LOOP bool EncodeFp32(const float* __restrict weights, size_t count,
                                float* __restrict wire_data) {
  uint32_t non_finite = 0;
  for (size_t i = 0; i < count; ++i) {
    const uint32_t bits = Fp32Bits(weights[i]);
    non_finite |= (bits & kFp32Exponent) == kFp32Exponent ? 1u : 0u;
    wire_data[i] = weights[i];
  }
  return non_finite == 0;
}

// Rounds to the nearest bf16, and to an even one in the middle. Returns false if a weight is too
// large for that, infinite or NaN; then `wire_data` is wrong.
WEIGHTMESH_LOOP bool RoundToBf16(const float* __restrict weights, size_t count,
                                 uint16_t* __restrict wire_data) {
  uint32_t largest = 0;
  for (size_t i = 0; i < count; ++i) {
    const uint32_t bits = Fp32Bits(weights[i]);
    largest = Larger(largest, bits & kFp32Magnitude);
    wire_data[i] = static_cast<uint16_t>((bits + 0x7fff + (bits >> 16 & 1)) >> 16);
  }
  return largest < kBf16Overflow;
}

// The slower form of RoundToBf16, which also handles those weights. Returns whether all are finite.
WEIGHTMESH_LOOP bool EncodeLargeBf16(const float* __restrict weights, size_t count,
                                     uint16_t* __restrict wire_data) {
  bool finite = true;
  for (size_t i = 0; i < count; ++i) {
    const uint32_t bits = Fp32Bits(weights[i]);
    const uint32_t magnitude = bits & kFp32Magnitude;
    uint32_t half = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
    // This is NaN. The quiet bit keeps it from becoming infinity when its low bits are cut off.
    if (magnitude > kFp32Exponent) {
      half = bits >> 16 | kBf16Quiet;
    } else if (magnitude >= kBf16Overflow && magnitude < kFp32Exponent) {
      --half;  // a finite value, such as an attention mask's, must not become infinite
    }
    finite &= magnitude < kFp32Exponent;
    wire_data[i] = static_cast<uint16_t>(half);
  }
  return finite;
}

WEIGHTMESH_LOOP bool EncodeBf16(const float* weights, size_t count, uint16_t* wire_data) {
  return RoundToBf16(weights, count, wire_data) || EncodeLargeBf16(weights, count, wire_data);
}

// Returns whether all weights are finite. REQUIRES: `wire` is fp32 or bf16.
static bool Encode(WireFormat wire, const float* weights, size_t count, void* wire_data) {
  return wire == WireFormat::kBf16 ? EncodeBf16(weights, count, static_cast<uint16_t*>(wire_data))
                                   : EncodeFp32(weights, count, static_cast<float*>(wire_data));
}

// Extends `extent` to the lowest and highest finite weight, and returns whether all are finite. It
// compares integers that sort like the floats (OrderedBits). The second loop is rarely needed.
static bool MeasureInt8(const float* __restrict weights, size_t count, Int8Extent* extent) {
  auto [low, high] = Int8ExtentOfNone();
  for (size_t i = 0; i < count; ++i) {
    const int32_t ordered = OrderedBits(weights[i]);
    low = Smaller(low, ordered);
    high = Larger(high, ordered);
  }
  const bool finite = low > kOrderedMinusInfinity && high < kOrderedInfinity;
  if (!finite) {
    low = Int8ExtentOfNone().low;
    high = Int8ExtentOfNone().high;
    for (size_t i = 0; i < count; ++i) {
      const int32_t ordered = OrderedBits(weights[i]);
      if (ordered <= kOrderedMinusInfinity || ordered >= kOrderedInfinity) continue;
      low = Smaller(low, ordered);
      high = Larger(high, ordered);
    }
  }
  extent->low = Smaller(extent->low, low);
  extent->high = Larger(extent->high, high);
  return finite;
}

static void EncodeInt8(const Int8Range& range, const float* __restrict weights, size_t count,
                       int8_t* __restrict wire_data) {
  const Int8Encoder encoder = MakeInt8Encoder(range);
  constexpr size_t kRow = 64;
  size_t first = 0;
  for (; first + kRow <= count; first += kRow) {
    // This loop is limited by arithmetic, and MeasureInt8 of the next range by memory. So that
    // range is prefetched meanwhile.
    for (size_t i = first; i < first + kRow; i += 16) {
      __builtin_prefetch(reinterpret_cast<const char*>(weights + i) + count * sizeof(float), 0, 2);
    }
    for (size_t i = 0; i < kRow; ++i)
      wire_data[first + i] = Int8ByteOf(encoder, weights[first + i]);
  }
  for (size_t i = first; i < count; ++i) wire_data[i] = Int8ByteOf(encoder, weights[i]);
}

// Converts one wire value to fp32. Only int8 needs the range.
WEIGHTMESH_LOOP float Widen(float value, const Int8Range&) { return value; }
WEIGHTMESH_LOOP float Widen(uint16_t bf16, const Int8Range&) {
  return Fp32FromBits(static_cast<uint32_t>(bf16) << 16);
}
WEIGHTMESH_LOOP float Widen(int8_t byte, const Int8Range& range) {
  return Int8ValueOf(range, byte);
}

// The sum of squares has 16 lanes. A *half* is 8 of them, which is one AVX2 register. Without these
// explicit vectors the compiler keeps the sums in memory, and each iteration waits for the one
// before.
constexpr size_t kHalf = kDifferenceLanes / 2;
using FloatHalf [[gnu::vector_size(kHalf * sizeof(float))]] = float;
using WordHalf [[gnu::vector_size(kHalf * sizeof(uint32_t))]] = uint32_t;
using IntHalf [[gnu::vector_size(kHalf * sizeof(int32_t))]] = int32_t;
using ShortHalf [[gnu::vector_size(kHalf * sizeof(uint16_t))]] = uint16_t;
using ByteHalf [[gnu::vector_size(kHalf * sizeof(int8_t))]] = int8_t;
using SignedShortHalf [[gnu::vector_size(kHalf * sizeof(int16_t))]] = int16_t;
// Other views of the same 256 bits.
using FourLongs [[gnu::vector_size(kHalf * sizeof(int32_t))]] = int64_t;
using ManyBytes [[gnu::vector_size(kHalf * sizeof(int32_t))]] = int8_t;

// Widen for 8 values.
WEIGHTMESH_LOOP void WidenHalf(const float* from, const Int8Range&, FloatHalf* half) {
  std::memcpy(half, from, sizeof *half);
}
WEIGHTMESH_LOOP void WidenHalf(const int8_t* from, const Int8Range& range, FloatHalf* half) {
#if !defined(__AVX2__)  // the vectors cannot shuffle bytes
  ByteHalf bytes;
  std::memcpy(&bytes, from, sizeof bytes);
  // This widens in two steps, because the compiler would do a single step byte by byte.
  const SignedShortHalf shorts = __builtin_convertvector(bytes, SignedShortHalf);
  const IntHalf integers = __builtin_convertvector(shorts, IntHalf);
#else
  int64_t all;
  std::memcpy(&all, from, sizeof all);
  const FourLongs copies = {all, all, all, all};
  ManyBytes bytes;
  std::memcpy(&bytes, &copies, sizeof bytes);
  // Each byte goes to the top of its integer. Either half of the vector takes from its own copies.
  bytes = __builtin_shufflevector(bytes, bytes, 0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 20,
                                  20, 20, 20, 21, 21, 21, 21, 22, 22, 22, 22, 23, 23, 23, 23);
  IntHalf integers;
  std::memcpy(&integers, &bytes, sizeof integers);
  integers >>= 24;
#endif
  *half = range.base + __builtin_convertvector(integers, FloatHalf) * range.step;
}
WEIGHTMESH_LOOP void WidenHalf(const uint16_t* from, const Int8Range&, FloatHalf* half) {
  ShortHalf shorts;
  std::memcpy(&shorts, from, sizeof shorts);
  const WordHalf bits = __builtin_convertvector(shorts, WordHalf) << 16;
  std::memcpy(half, &bits, sizeof bits);
}

// SquareOf for each element, added to `sums`.
WEIGHTMESH_LOOP void AddSquares(const FloatHalf& difference, FloatHalf* sums) {
  IntHalf bits;
  std::memcpy(&bits, &difference, sizeof bits);
  // The comparison gives all bits where it holds, and none elsewhere.
  bits &= (bits & static_cast<int32_t>(kFp32Magnitude)) >= kSmallestDifference;
  FloatHalf counted;
  std::memcpy(&counted, &bits, sizeof counted);
  *sums += counted * counted;
}

// Replaces each of the peer's int8 values with the number within its rounding interval that is
// nearest to `own`. So rounding alone does not move a value.
WEIGHTMESH_LOOP void TakeNearest(const FloatHalf& own, float step, FloatHalf* peer) {
  const FloatHalf low = *peer - 0.5f * step;
  const FloatHalf high = *peer + 0.5f * step;
  *peer = own < low ? low : own > high ? high : own;
}

// Mixes 8 weights. With kOwnIsWeights, the difference is taken from the current weights instead of
// the own wire values, and `own` is not read. That is for buffers such as a running variance, which
// then stay between their two values.
template <typename WireValue, bool kOwnIsWeights>
WEIGHTMESH_LOOP void MixHalf(const MixRun& run, const WireValue* peer, const WireValue* own,
                             float alpha, float* weights, FloatHalf* sums) {
  FloatHalf peer_half, own_half, weight_half;
  WidenHalf(peer, run.peer_range, &peer_half);
  std::memcpy(&weight_half, weights, sizeof weight_half);
  if constexpr (kOwnIsWeights) {
    own_half = weight_half;
    if constexpr (sizeof(WireValue) == 1) TakeNearest(own_half, run.peer_range.step, &peer_half);
  } else {
    WidenHalf(own, run.own_range, &own_half);
  }
  const FloatHalf difference = peer_half - own_half;
  weight_half += alpha * difference;
  std::memcpy(weights, &weight_half, sizeof weight_half);
  AddSquares(difference, sums);
}

// Mixes `count` parameters, a multiple of kDifferenceLanes; the first belongs to lane 0.
template <typename WireValue, bool kOwnIsWeights>
WEIGHTMESH_LOOP void MixRows(MixRun run, const WireValue* __restrict peer,
                             const WireValue* __restrict own, size_t count, float alpha,
                             float* __restrict weights, float* sums) {
  FloatHalf low, high;
  std::memcpy(&low, sums, sizeof low);
  std::memcpy(&high, sums + kHalf, sizeof high);
  for (size_t i = 0; i < count; i += kDifferenceLanes) {
    // Prefetches the peer's next block of data, whose checksum is verified next.
    __builtin_prefetch(reinterpret_cast<const char*>(peer + i) + kBlockBytes, 0, 2);
    MixHalf<WireValue, kOwnIsWeights>(run, peer + i, own + i, alpha, weights + i, &low);
    MixHalf<WireValue, kOwnIsWeights>(run, peer + i + kHalf, own + i + kHalf, alpha,
                                      weights + i + kHalf, &high);
  }
  std::memcpy(sums, &low, sizeof low);
  std::memcpy(sums + kHalf, &high, sizeof high);
}

// Moves the fp32 sums into double ones, before they have grown enough to lose precision.
WEIGHTMESH_LOOP void AddShortSums(DifferenceLanes* lanes) {
  for (size_t k = 0; k < kDifferenceLanes; ++k) {
    lanes->long_sums[k] += lanes->short_sums[k];
    lanes->short_sums[k] = 0;
  }
}

// Mixes a run of weights. A weight's index in its segment (the slice of the model that travels as a
// unit) decides its lane, so the sums do not depend on where tensors begin. Whole rows of 16 lanes
// are vectorized, and the rest is done one by one.
template <typename WireValue, bool kOwnIsWeights>
WEIGHTMESH_LOOP void MixValues(const MixRun& run, float alpha, DifferenceLanes* lanes) {
  const WireValue* const peer = static_cast<const WireValue*>(run.peer);
  const WireValue* const own = kOwnIsWeights ? peer : static_cast<const WireValue*>(run.own);
  for (size_t i = 0; i < run.count;) {
    const size_t place = (run.segment_index + i) % kShortSumParameters;
    // The fp32 sums are emptied after every kShortSumParameters weights of the segment.
    if (place == 0) AddShortSums(lanes);
    const size_t lane = place % kDifferenceLanes;
    const size_t left = Smaller(run.count - i, kShortSumParameters - place);
    const size_t in_rows = lane == 0 ? left - left % kDifferenceLanes : 0;
    if (in_rows > 0) {
      MixRows<WireValue, kOwnIsWeights>(run, peer + i, own + i, in_rows, alpha, run.weights + i,
                                        lanes->short_sums);
      i += in_rows;
    } else {
      float& weight = run.weights[i];
      float target = Widen(peer[i], run.peer_range);
      if constexpr (kOwnIsWeights && sizeof(WireValue) == 1) {
        target = Int8NearestTo(weight, target, run.peer_range.step);
      }
      const float difference = target - (kOwnIsWeights ? weight : Widen(own[i], run.own_range));
      weight += alpha * difference;
      lanes->short_sums[lane] += SquareOf(difference);
      ++i;
    }
  }
}

template <bool kOwnIsWeights>
WEIGHTMESH_LOOP void MixWire(WireFormat wire, const MixRun& run, float alpha,
                             DifferenceLanes* lanes) {
  if (wire == WireFormat::kBf16) {
    MixValues<uint16_t, kOwnIsWeights>(run, alpha, lanes);
  } else if (wire == WireFormat::kInt8) {
    MixValues<int8_t, kOwnIsWeights>(run, alpha, lanes);
  } else {
    MixValues<float, kOwnIsWeights>(run, alpha, lanes);
  }
}

// Without own wire values, the difference is taken from the current weights (see MixHalf).
static void Mix(WireFormat wire, const MixRun& run, float alpha, DifferenceLanes* lanes) {
  if (run.own == nullptr) return MixWire<true>(wire, run, alpha, lanes);
  MixWire<false>(wire, run, alpha, lanes);
}

// The table of all loops for one instruction set. The last four are from stream_loops.h.
static constexpr Kernels MakeKernels(const char* target) {
  return {.target = target,
          .encode = Encode,
          .measure_int8 = MeasureInt8,
          .encode_int8 = EncodeInt8,
          .mix = Mix,
          .checksum = XXH3_64bits_withSeed,
          .measure = Measure,
          .encode_modulo = EncodeModulo,
          .compare = Compare,
          .step = Step};
}

}  // namespace weightmesh::client::loops
