// The wire formats mod8 and mod4, in which gossiping replicas send each other only the low b = 8 or
// 4 bits of each quantized weight. Replicas have similar weights, so the receiver (the *reader*)
// can infer the high bits from its own. The idea is modulo quantization (arXiv 2002.11787). CPUs
// and GPUs use the same functions, which WEIGHTMESH_ANYWHERE compiles for both.
//
// Below, y is a weight as the sender (the *source*) has published it, and s is its value after the
// last exchange. The model is sent in *segments*, which are cut into *blocks* with one checksum
// each. At most 2,048 parameters of a block form a *range*, which has one quantization step, its
// `unit`:
//
//   n(y) = y · (1 / unit), rounded to the nearest integer, and to an even one in the middle
//   Q(y) = n(y) · unit;   code(y) = n(y) mod 2^b;   reach = 2^(b-1) · unit
//
// The source sends the codes. The reader takes, for each code, the integer with these low bits that
// is nearest to its own y / unit. That is the source's n(y) if Q(y) is less than the reach away.
// For example, with b = 4 and unit = 1, the weight 35 has the code 3. A reader at 30 decodes 35,
// but one at 25 decodes 19.
//
// A range's *check* shows whether the reader has decoded it correctly. It is the sum, mod 2^32, of
// the high bits of each n(y) times an odd key that depends on the parameter's place. One wrong
// integer always changes the sum. Several leave it unchanged with a chance of about 2^-31. A range
// whose check is wrong is *out of reach* (a *miss*), and is not averaged in.
//
// A unit is 1, 1.25, 1.5 or 1.75 times a power of two, between 2^-58 and 2^124. It is at least
// 2^-21 times the largest |y| of the range. So n(y) · unit never rounds, unless it is beyond fp32.
// The functions compute with Q(y) / 2, which is always finite.
//
// A block is: codes | zeros to a multiple of 16 | headers of its ranges | zeros. The codes lie in
// rows of 16 words of 32 bits, so that a vector unit needs only shifts: parameter i of a row lies
// in word i mod 16, from bit b · (i / 16) on. The codes after the last whole row follow one
// another. A range with NaN or infinity has only zeros, and its segment is marked (segment_seal.h).
//
// This file has only the formulas for one parameter and one range. To encode a range, the source
// takes ModuloUnit and ModuloScale once, and then WholeOf, CheckTerm and CodePlace for each weight.
// The reader takes GridOfScale, then NearestWhole and CheckTerm for each code, compares the check,
// and asks IsOnlyRounding. HalfValueOf gives the decoded value. Fp32Bits and Fp32FromBits are bit
// casts. To *mix* is to average a peer's values in. The rest of this comment says how the reach is
// chosen, which is no part of the format.
//
// The source chooses the reach (client/src/weights/stretch_reach.h), once for each *stretch*: the
// part of a tensor in a segment. `seen` is how far its peers were lately, `drift` how far they may
// have moved since, and `move` the largest |y - s| of the stretch:
//
//   reach = seen + max(move, seen / 2) + drift,   or 3 · move + drift while nothing is seen yet
//
// and four times as much in mod8. The margin of seen / 2 is for a stretch that only the others
// move, such as a sparse embedding. A tighter reach does not pay: a miss is mostly one-sided, so it
// shifts the mean of the replicas. With frequent exchanges most of `move` is momentum that all
// replicas share, so the margin has only a part of it. The source learns `seen` and `drift` from
// what it reads itself:
//
// - All ranges were in reach: `seen` is the largest |Q(y_peer) - Q(y)|, but at least half of what
//   it was, because the next peers may be farther away than these.
// - A range was out of reach: `seen` is at least twice that range's reach. The factor is 4 at the
//   next miss in a row, and 8 from then on. A header also holds the high bits of the range's first
//   weight, and `seen` is at least 4 times the distance from that sample. So replicas that have
//   nothing in common find their distance at once.
// - Nothing has arrived: `drift` grows by the move. Beyond 16 moves it grows like a random walk.
//   The next comparison ends it.
// - With *sites* (machines that share an uplink), few rounds bring the stretch from another site.
//   So those rounds have a `seen` of their own, which the rounds between them leave alone, and the
//   larger of the two counts.
// - A reader that takes part in one of k exchanges gets k/2 margins more, and at least twice what
//   was last seen of such a replica. The reach for other readers stays as it is.
//
// A replica that was alone for long has a coarse unit, but a joiner is very near to it. A mix would
// only add the rounding to both. So a range in reach is left out if one of the two units is more
// than 4 times the other, and no difference exceeds 3/4 of the coarse one.
#pragma once

#include <cstdint>
#include <initializer_list>

#include "proto/byte_ranges.h"

namespace weightmesh {

// The most parameters in a range.
constexpr uint32_t kStreamRangeParameters = 2048;
constexpr uint32_t kModuloRowWords = 16;
constexpr float kLargestFp32 = 0x1.fffffep127f;

// a · b, rounded by itself: nvcc would fuse it with a sum.
WEIGHTMESH_ANYWHERE float RoundedProduct(float a, float b) {
#ifdef __CUDA_ARCH__
  return __fmul_rn(a, b);
#else
  return a * b;
#endif
}

// An integer that compares as |value| does. Infinity and NaN lie beyond all finite numbers.
WEIGHTMESH_ANYWHERE int32_t MagnitudeBits(float value) {
  return static_cast<int32_t>(Fp32Bits(value) & 0x7fffffff);
}

// The 8 bytes of a range in a block. The wire format int8 keeps an Int8Range in the same place.
struct RangeHeader {
  uint32_t scale;  // the unit and a sample weight, as ModuloScale packs them
  uint32_t check;
};
static_assert(sizeof(RangeHeader) == sizeof(Int8Range));

// A unit has no sign and only two bits of mantissa, so bits 30 to 21 of its fp32 describe it.
constexpr uint32_t kUnitShift = 21;
constexpr uint32_t kUnitMask = 0x3ff;

// The smallest valid unit that is at least `wanted`, and is not too fine for weights up to
// `largest`.
WEIGHTMESH_ANYWHERE float ModuloUnit(float wanted, float largest) {
  // The floor is 2^-21 times `largest`, and at least 2^-58. The unit is clamped between that and
  // 2^124.
  const float floor = largest > 0x1p-37f ? largest * 0x1p-21f : 0x1p-58f;
  const float unit = wanted < floor ? floor : wanted < 0x1p124f ? wanted : 0x1p124f;
  // Round the mantissa up to two bits.
  return Fp32FromBits((Fp32Bits(unit) + (1u << kUnitShift) - 1) >> kUnitShift << kUnitShift);
}
// Packs the unit into the low 10 bits, below the high 22 bits of the range's first weight.
WEIGHTMESH_ANYWHERE uint32_t ModuloScale(float unit, float first_weight) {
  return (Fp32Bits(first_weight) & ~kUnitMask) | Fp32Bits(unit) >> kUnitShift;
}
WEIGHTMESH_ANYWHERE float UnitOfScale(uint32_t scale) {
  return Fp32FromBits((scale & kUnitMask) << kUnitShift);
}

// What the loops need of a unit: 1 / unit and unit / 2.
struct ModuloGrid {
  float per_unit;
  float half_unit;
};
WEIGHTMESH_ANYWHERE ModuloGrid GridOfScale(uint32_t scale) {
  const float unit = UnitOfScale(scale);
  return {1 / unit, 0.5f * unit};
}

// Adding 1.5 · 2^23 to a float rounds it to an integer, which then is in the lowest bits of the
// sum. The *whole* of a weight is the bits of that sum: n(y) + 0x4b400000. No float is converted to
// an integer, so a weight that is too large for the unit only gives a wrong whole.
constexpr float kWholeRounder = 0x1.8p23f;

WEIGHTMESH_ANYWHERE uint32_t WholeOf(const ModuloGrid& grid, float weight) {
  return Fp32Bits(RoundedProduct(weight, grid.per_unit) + kWholeRounder);
}
// Q(y) / 2, from the whole of y.
WEIGHTMESH_ANYWHERE float HalfValueOf(const ModuloGrid& grid, uint32_t whole) {
  return RoundedProduct(Fp32FromBits(whole) - kWholeRounder, grid.half_unit);
}
// Rounding y / unit plus this gives the largest integer in reach.
WEIGHTMESH_ANYWHERE constexpr float ReachInUnits(uint32_t bits) {
  return static_cast<float>(1u << (bits - 1)) - 0.5f;
}
// Decodes: the whole with the low bits `code` that is nearest to the reader's weight `own`. That is
// the largest such whole that is not above the top of the reach.
WEIGHTMESH_ANYWHERE uint32_t NearestWhole(const ModuloGrid& grid, uint32_t bits, uint32_t code,
                                          float own) {
  const float top = RoundedProduct(own, grid.per_unit) + ReachInUnits(bits);
  return (Fp32Bits(top + kWholeRounder) - code) >> bits << bits | code;
}

// The keys of the check. That of parameter i of a block is GroupKey(i / 16) · LaneKey(i mod 16), so
// a vector unit needs one new key for each row of 16.
constexpr uint32_t kKeyGroups = kStreamRangeParameters / kModuloRowWords;
// A hash of `number`, made odd, so that multiplying by it loses no bit.
WEIGHTMESH_ANYWHERE constexpr uint32_t OddKey(uint32_t number) {
  uint32_t key = (number + 1) * 0x9e3779b1;
  key = (key ^ key >> 16) * 0x85ebca77;
  key = (key ^ key >> 13) * 0xc2b2ae3d;
  return (key ^ key >> 16) | 1;
}
WEIGHTMESH_ANYWHERE constexpr uint32_t GroupKey(uint32_t group) {
  return OddKey(group % kKeyGroups);
}
WEIGHTMESH_ANYWHERE constexpr uint32_t LaneKey(uint32_t lane) { return OddKey(kKeyGroups + lane); }
// What one parameter adds to the check of its range.
WEIGHTMESH_ANYWHERE uint32_t CheckTerm(uint32_t bits, uint32_t parameter, uint32_t whole) {
  return (whole >> bits) * GroupKey(parameter / kModuloRowWords) *
         LaneKey(parameter % kModuloRowWords);
}

WEIGHTMESH_ANYWHERE constexpr uint32_t ModuloRowParameters(uint32_t bits) {
  return kModuloRowWords * 32 / bits;
}
// Where the code of a parameter begins, in bits from the start of a block with `parameters`.
WEIGHTMESH_ANYWHERE uint32_t CodePlace(uint32_t bits, uint32_t parameter, uint32_t parameters) {
  const uint32_t in_row = parameter & (ModuloRowParameters(bits) - 1);
  const uint32_t row_first = parameter - in_row;
  // The last, incomplete row is packed in plain order.
  if (row_first + ModuloRowParameters(bits) > parameters) return parameter * bits;
  return row_first * bits + in_row % kModuloRowWords * 32 + in_row / kModuloRowWords * bits;
}

// Whether a range in reach is left out, because the two units are very different, and the
// differences are no more than the coarse one's rounding. `largest` is the largest |Q(y_peer) -
// Q(y)| / 2.
WEIGHTMESH_ANYWHERE bool IsOnlyRounding(const ModuloGrid& own, const ModuloGrid& peer,
                                        float largest) {
  const bool differ = own.half_unit > 4 * peer.half_unit || peer.half_unit > 4 * own.half_unit;
  const float coarse = own.half_unit > peer.half_unit ? own.half_unit : peer.half_unit;
  return differ && largest <= 0.75f * coarse;
}

}  // namespace weightmesh
