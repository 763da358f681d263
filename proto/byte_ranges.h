// The wire format int8: one byte for each weight. CPUs and GPUs use the same functions.
//
// At most 4,096 parameters of one tensor share a range, which is two fp32 numbers: `step` is a
// power of two, and `base` a multiple of it.
//
//   byte(x) = (x - base) / step, rounded to the nearest integer, and to an even one in the middle
//   Q(x)    = base + byte(x) · step
//
// If the finite weights of the range lie between `low` and `high`, then
//
//   step = the smallest power of two that is at least (high - low) / 252, at least the distance
//          between fp32 numbers at the larger one of |low| and |high|, and at least 2^-126
//   base = the multiple of step that is nearest to (low + high) / 2
//
// So a byte lies between -127 and 127, and the error |Q(x) - x| is at most step / 2. Every Q(x) is
// an fp32 number, and the second formula never rounds. Zero stays zero, and what is positive never
// becomes negative. Equal weights keep their value. Replicas whose weights differ a little mostly
// have the same step, and then they round equal weights to equal values.
//
// NaN and infinity do not count for the range, so they do not spoil the other weights. A segment
// that holds them is marked, and no replica mixes it (segment_seal.h).
//
// A block is: bytes | zeros to a multiple of 16 | ranges | zeros. Every piece of a tensor in the
// block has its own ranges. If the block has room for fewer ranges than it needs, because it holds
// very many small tensors, neighbours share one (client/src/weights/piece_map.cc).
#pragma once

#include <cmath>
#include <cstdint>
#include <cstring>
#include <initializer_list>

#ifdef __CUDACC__
#define WEIGHTMESH_ANYWHERE __host__ __device__ __forceinline__
#else
#define WEIGHTMESH_ANYWHERE [[gnu::always_inline]] inline
#endif

namespace weightmesh {

constexpr uint32_t kInt8RangeParameters = 4096;
// A whole block has 62 KiB of bytes and 2 KiB of ranges. A shorter one has at least the same share.
constexpr uint32_t kInt8BlockParameters = 62 * 1024;
constexpr uint32_t kInt8RangesMax = 256;  // of a block

struct Int8Range {
  float base;
  float step;
};
static_assert(sizeof(Int8Range) == 8);

// Where the ranges of a block with `parameters` parameters begin, in bytes from its start.
WEIGHTMESH_ANYWHERE constexpr uint32_t Int8RangesOffset(uint32_t parameters) {
  return (parameters + 15) / 16 * 16;
}

// How many ranges such a block of `bytes` bytes can hold: at least 4 for each KiB.
WEIGHTMESH_ANYWHERE constexpr uint32_t Int8RangesRoom(uint32_t parameters, uint32_t bytes) {
  const uint32_t room = (bytes - Int8RangesOffset(parameters)) / sizeof(Int8Range);
  return room < kInt8RangesMax ? room : kInt8RangesMax;
}

WEIGHTMESH_ANYWHERE uint32_t Fp32Bits(float value) {
  uint32_t bits;
  std::memcpy(&bits, &value, sizeof bits);
  return bits;
}
WEIGHTMESH_ANYWHERE float Fp32FromBits(uint32_t bits) {
  float value;
  std::memcpy(&value, &bits, sizeof value);
  return value;
}

// An integer for each number, so that comparing the integers compares the numbers. Infinity lies
// beyond all finite numbers, and NaN beyond infinity.
WEIGHTMESH_ANYWHERE int32_t OrderedBits(float value) {
  const int32_t bits = static_cast<int32_t>(Fp32Bits(value));
  return bits ^ ((bits >> 31) & 0x7fffffff);
}
WEIGHTMESH_ANYWHERE float FromOrderedBits(int32_t ordered) {
  return Fp32FromBits(static_cast<uint32_t>(ordered ^ ((ordered >> 31) & 0x7fffffff)));
}
constexpr int32_t kOrderedInfinity = 0x7f800000;
constexpr int32_t kOrderedMinusInfinity = -0x7f800001;

// The smallest and the largest finite weight, as OrderedBits.
struct Int8Extent {
  int32_t low;
  int32_t high;
};
WEIGHTMESH_ANYWHERE Int8Extent Int8ExtentOfNone() { return {INT32_MAX, INT32_MIN}; }

WEIGHTMESH_ANYWHERE Int8Range MakeInt8Range(const Int8Extent& extent) {
  constexpr uint32_t kExponent = 0x7f800000;
  constexpr uint32_t kMantissaBits = 23;
  uint32_t step_bits = 1u << kMantissaBits;  // 2^-126
  if (extent.low > extent.high) return {0, Fp32FromBits(step_bits)};
  const float low = FromOrderedBits(extent.low);
  const float high = FromOrderedBits(extent.high);
  // Halves, because high - low may be beyond fp32.
  const uint32_t least = Fp32Bits((high * 0.5f - low * 0.5f) / 126);
  const uint32_t power = (least + (1u << kMantissaBits) - 1) & kExponent;  // rounded up
  if (power > step_bits) step_bits = power;
  for (const float end : {low, high}) {
    const uint32_t exponent = Fp32Bits(end) & kExponent;
    const uint32_t distance = kMantissaBits << kMantissaBits;
    if (exponent > distance && exponent - distance > step_bits) step_bits = exponent - distance;
  }
  const float step = Fp32FromBits(step_bits);
  return {rintf(low / step * 0.5f + high / step * 0.5f) * step, step};
}

// Turns the weights of one range into bytes.
struct Int8Encoder {
  float base;
  float steps_per_unit;
  float lowest;  // -127 and 127, but nearer to 0 where Q(x) would become infinite
  float highest;
};

WEIGHTMESH_ANYWHERE Int8Encoder MakeInt8Encoder(const Int8Range& range) {
  constexpr float kLargest = 0x1.fffffep127f;
  const float above = floorf((kLargest - range.base) / range.step);
  const float below = floorf((kLargest + range.base) / range.step);
  return {range.base, 1 / range.step, below < 127 ? -below : -127, above < 127 ? above : 127};
}

WEIGHTMESH_ANYWHERE int8_t Int8ByteOf(const Int8Encoder& encoder, float weight) {
  // The sum with this number has the rounded integer in its lowest bits.
  constexpr float kRounder = 0x1.8p23f;
  float steps = (weight - encoder.base) * encoder.steps_per_unit;
  steps = steps < encoder.highest ? steps : encoder.highest;  // also for NaN
  steps = steps > encoder.lowest ? steps : encoder.lowest;
  return static_cast<int8_t>(Fp32Bits(steps + kRounder));
}

WEIGHTMESH_ANYWHERE float Int8ValueOf(const Int8Range& range, int8_t byte) {
  return range.base + static_cast<float>(byte) * range.step;
}

// The weight between Q(x) - step / 2 and Q(x) + step / 2 that is nearest to `own`. It lies between
// `own` and x. Statistics are mixed with it, so that a small variance next to a large one is not
// rounded to 0.
WEIGHTMESH_ANYWHERE float Int8NearestTo(float own, float value, float step) {
  const float low = value - 0.5f * step;
  const float high = value + 0.5f * step;
  return own < low ? low : own > high ? high : own;
}

}  // namespace weightmesh
