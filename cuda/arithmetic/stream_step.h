// The tables and the per-weight formulas of a gossip run that *streams*: it exchanges one
// *fragment* of the model in each round, and applies an outer step with momentum to it. The CPU
// loops and the CUDA kernels share this file, and WEIGHTMESH_ANYWHERE compiles a function for both.
//
// For each weight, x is the trainer's live value, y its copy as it was *published* to the peers,
// and s its value in the outer optimizer's buffer. Q is the rounding of the *wire*, the number
// format in which weights are sent. A *pull* is a difference Q(y) - Q(y_peer). A round computes:
//
//   w = y - alpha · (sum of the pulls)               the gossip average
//   s = s + rate · (w - s)
//   target = w + lead · (w - s), with the old s      the momentum
//   x = target,   or   x += target - y               to keep the steps since the publish
//
// The formulas subtract a pull where they could add its opposite. So a pull of 0 changes no bit of
// a weight, not even the sign of a zero.
//
// A fragment is sent in *blocks* with one checksum each. A block has *ranges* with one quantization
// header each, and a *piece* is the part of one tensor in a range. A *modulo* wire sends only the
// low bits of each weight, and works only for peers that are *in reach* (modulo_wire.h). A *running
// statistic*, such as BatchNorm's, is averaged without an outer step.
//
// Publishing a fragment fills a PieceMeasure for each piece, and an OwnRange for each range. When
// the peers' data has come, each of their ranges gets a RangeComparison. StepWeight or
// StatisticStep then updates each weight from the ranges that are kMixed.
//
// RoundedProduct is a product that is never fused with a sum, so that CPU and GPU get the same
// bits. MagnitudeBits is the absolute value as an integer that compares alike. A RangeHeader has
// two words, `scale` and `check`. A ModuloGrid is the quantization step (*unit*) that `scale`
// encodes. The *reach* is the largest distance between two replicas' weights that a modulo wire can
// decode.
#pragma once

#include <cstdint>
#include <initializer_list>

#include "cuda/arithmetic/modulo_wire.h"
#include "proto/byte_ranges.h"

namespace weightmesh {

// Parameters of a block that share a header. No range crosses a multiple of kStreamRangeParameters.
// It has one piece, unless its block has too little room for a header for each.
struct StreamRange {
  uint32_t block;
  uint32_t first;  // number of its first parameter in the block
  uint32_t parameters;
  uint32_t first_piece;
  uint32_t pieces;
};

// The part of a tensor in a range.
struct StreamPiece {
  uint64_t offset;  // of its first parameter, from the start of the tensor
  uint32_t tensor;
  uint32_t block;
  uint32_t first;  // number of its first parameter in the block
  uint32_t parameters;
  uint32_t stretch;  // its group of pieces with one reach, counted over the whole model
  uint32_t is_statistic;
};

// What is measured in a piece when it is published.
struct PieceMeasure {
  int32_t largest;    // MagnitudeBits of y
  int32_t move;       // MagnitudeBits of y - s
  float squared;      // sum of (y - s)²
  float first;        // the piece's first y, which a modulo header carries as a sample
  Int8Extent extent;  // the smallest and the largest y
};

// The part of a tensor in a fragment, for the checks of the outer step. Running statistics have
// none.
struct StreamPart {
  uint64_t offset;  // of its first parameter, from the start of the tensor
  uint64_t first;   // number of that parameter in the model
  uint64_t parameters;
  uint32_t tensor;
  uint32_t first_sample;  // among those of the fragment
};

// How many values of a tensor the outer step's checks look at. They are copied from the GPU in
// every round.
constexpr uint32_t kPartSamplesMax = 512;

WEIGHTMESH_ANYWHERE uint32_t SamplesOf(uint64_t parameters) {
  return parameters < kPartSamplesMax ? static_cast<uint32_t>(parameters) : kPartSamplesMax;
}

// The index of sample `k` among `parameters` weights. Each sample lies in an interval of its own,
// at a hashed place, so that they do not all fall into one column of a matrix.
WEIGHTMESH_ANYWHERE uint64_t SamplePlace(uint64_t parameters, uint32_t k) {
  if (parameters <= kPartSamplesMax) return k;
  const uint64_t begin = parameters * k / kPartSamplesMax;
  const uint64_t end = parameters * (k + 1) / kPartSamplesMax;
  const uint32_t fraction = k * 0x9e3779b9u >> 16;  // in units of 2^-16
  return begin + ((end - begin) * fraction >> 16);
}

// In int8 the two words of a header hold the range's two floats.
WEIGHTMESH_ANYWHERE Int8Range Int8RangeOf(const RangeHeader& header) {
  return {Fp32FromBits(header.scale), Fp32FromBits(header.check)};
}

// How the replica has published a range.
struct OwnRange {
  RangeHeader header;
  uint32_t is_finite;  // 0: the round leaves the range as it is, so that s stays finite
};

// What becomes of one peer's values in a range.
enum class RangeVerdict : uint32_t {
  kAbsent = 0,    // they have not arrived
  kMixed,         // they are averaged in
  kOnlyRounding,  // left out: they differ by no more than a coarse rounding
  kOutOfReach     // left out: the peer is too far away for the modulo wire
};

// What a round finds in a range of one peer.
struct RangeComparison {
  RangeVerdict verdict;
  uint32_t scale;  // of the peer's header
  float largest;   // of |Q(y_peer) - Q(y)| / 2; only with a modulo wire
  float squared;   // sum of (Q(y_peer) - Q(y))²
};

// A summary of the halved pulls (Q(y) - Q(y_peer)) / 2 from one peer in a range of a modulo wire.
struct ModuloDifferences {
  uint32_t check;  // computed from the decoded values; it must equal the peer's
  float largest;
  float squared;  // sum of their squares
};

// A check that differs means that some weight was decoded wrongly. The factor 4 undoes the halving.
WEIGHTMESH_ANYWHERE RangeComparison CompareModulo(const ModuloGrid& own, const RangeHeader& peer,
                                                  const ModuloDifferences& found) {
  if (found.check != peer.check) return {RangeVerdict::kOutOfReach, peer.scale, 0, 0};
  const bool is_left_out = IsOnlyRounding(own, GridOfScale(peer.scale), found.largest);
  return {is_left_out ? RangeVerdict::kOnlyRounding : RangeVerdict::kMixed, peer.scale,
          found.largest, 4 * found.squared};
}

// The numbers of one round.
struct StepFactors {
  float alpha;     // the weight of each peer in the average
  float per_pull;  // alpha; twice as much with a modulo wire, whose pulls are halves
  float limit;  // kLargestFp32. With a constant, g++ does not use the vector minimum and maximum.
};

// The outer step of one tensor. The default only averages: s = w, and x keeps its steps since the
// publish.
struct OuterStep {
  float rate = 1;         // how far s moves towards w
  float lead = 0;         // how far the target lies beyond w
  uint32_t replaces = 0;  // x = target, instead of x += target - y
  // A weight that has moved further than this since the publish is not replaced.
  float far = kLargestFp32;
  // Soft limits: the step takes a weight beyond these only as far as its average w is.
  float low = -kLargestFp32;
  float high = kLargestFp32;
  // Hard limits: the step never takes a weight beyond these.
  float floor = -kLargestFp32;
  float ceiling = kLargestFp32;
};

WEIGHTMESH_ANYWHERE bool HasLimits(const OuterStep& outer) {
  return outer.low != -kLargestFp32 || outer.high != kLargestFp32 || outer.floor != -kLargestFp32 ||
         outer.ceiling != kLargestFp32;
}

// Clamps `value`. NaN stays NaN.
WEIGHTMESH_ANYWHERE float Between(float low, float high, float value) {
  const float raised = low > value ? low : value;
  return high < raised ? high : raised;
}

WEIGHTMESH_ANYWHERE float LowerOf(float a, float b) { return a < b ? a : b; }
WEIGHTMESH_ANYWHERE float HigherOf(float a, float b) { return a > b ? a : b; }

// The round for one weight, which updates *s and *x. `pull` is the sum of the pulls of all peers. A
// weight at the end of fp32's range stays finite. `averages` says that outer.rate is 1, and
// `replaces` repeats outer.replaces. The conditions use & instead of &&, to avoid branches.
//
// Training does not hit 0 exactly, so a weight that has become 0 was pruned. If that was before the
// publish, it has no outer step. If it was afterwards, the round leaves it alone.
//
// StepOrdinary in client/src/kernels/stream_loops.h repeats the formulas without the exceptions.
WEIGHTMESH_ANYWHERE void StepWeight(const StepFactors& factors, const OuterStep& outer,
                                    bool averages, bool replaces, float y, float pull, float* s,
                                    float* x) {
  const float w =
      Between(-factors.limit, factors.limit, y - RoundedProduct(factors.per_pull, pull));
  // The old s. For a weight that was pruned before the publish it is w, which cancels the momentum.
  const float trail = ((y == 0) & (*s != 0)) ? w : *s;
  const float behind = trail - w;
  *s = averages ? w : trail - RoundedProduct(outer.rate, behind);
  const float ahead = w - RoundedProduct(outer.lead, behind);
  const float target = Between(-factors.limit, factors.limit, ahead);
  const float old = *x;
  const float added = old - (y - target);  // x += target - y
  const bool is_far = Fp32FromBits(static_cast<uint32_t>(MagnitudeBits(old - y))) > outer.far;
  // The limits never move a weight that is already beyond them.
  const float low = LowerOf(old, HigherOf(outer.floor, LowerOf(outer.low, w)));
  const float high = HigherOf(old, LowerOf(outer.ceiling, HigherOf(outer.high, w)));
  const float stepped = Between(low, high, (replaces & !is_far) ? target : added);
  *x = ((old == 0) & (y != 0)) ? old : stepped;  // a weight pruned since the publish stays 0
}

// Adds the pull of a peer that has long been alone to s, too. In StepWeight it then cancels out of
// w - s, so that its large and coarse difference does not become momentum.
WEIGHTMESH_ANYWHERE float FollowPull(const StepFactors& factors, float pull, float s) {
  return Between(-factors.limit, factors.limit, s - RoundedProduct(factors.per_pull, pull));
}

// The smallest and the largest weight that round to the value which a peer has sent.
struct PeerInterval {
  float low;
  float high;
};
WEIGHTMESH_ANYWHERE PeerInterval IntervalOfBf16(uint32_t bf16) {
  const float value = Fp32FromBits(bf16 << 16);
  const float magnitude = Fp32FromBits(bf16 << 16 & 0x7fffffff);
  // A little more than half a step: the largest bf16 stands for all finite numbers beyond it.
  const float error = RoundedProduct(magnitude, 0x1.02p-8f) + 0x1p-134f;
  return {value - error, value + error};
}
WEIGHTMESH_ANYWHERE PeerInterval IntervalOfInt8(const Int8Range& range, int8_t byte) {
  const float value = Int8ValueOf(range, byte);
  // The last value before infinity stands for all finite numbers beyond it.
  return {value - range.step < -kLargestFp32 ? -kLargestFp32 : value - 0.5f * range.step,
          value + range.step > kLargestFp32 ? kLargestFp32 : value + 0.5f * range.step};
}
// `whole` is the integer that a modulo wire has decoded.
WEIGHTMESH_ANYWHERE PeerInterval IntervalOfWhole(const ModuloGrid& grid, uint32_t whole) {
  // Half a unit, and a quarter more because y · (1 / unit) is rounded twice.
  const float error = RoundedProduct(grid.half_unit, 0.75f);
  const float half = HalfValueOf(grid, whole);
  return {2 * (half - error), 2 * (half + error)};
}

// The interval for any wire format. `code` is the peer's data for one parameter, and `own` is this
// replica's y.
WEIGHTMESH_ANYWHERE PeerInterval IntervalOfCode(uint32_t bits, bool is_modulo,
                                                const RangeHeader& header, uint32_t code,
                                                float own) {
  if (bits == 32) return {Fp32FromBits(code), Fp32FromBits(code)};
  if (bits == 16) return IntervalOfBf16(code);
  if (!is_modulo) return IntervalOfInt8(Int8RangeOf(header), static_cast<int8_t>(code));
  const ModuloGrid grid = GridOfScale(header.scale);
  return IntervalOfWhole(grid, NearestWhole(grid, bits, code, own));
}

// The round for one running statistic. Each peer counts with the value of its interval that is
// nearest to y, so a small variance next to a large one is not rounded to 0 or below.
class StatisticStep {
 public:
  WEIGHTMESH_ANYWHERE StatisticStep(float y, float alpha)
      : y_(y), alpha_(alpha), low_(y), high_(y) {}

  WEIGHTMESH_ANYWHERE void Add(const PeerInterval& peer) {
    const float value = Between(peer.low, peer.high, y_);
    pull_ += RoundedProduct(alpha_, y_) - RoundedProduct(alpha_, value);
    low_ = value < low_ ? value : low_;
    high_ = value > high_ ? value : high_;
  }

  // Sets s to the average w, and adds w - y to x, but only as far as x stays between its old value
  // and w.
  WEIGHTMESH_ANYWHERE void Finish(float* s, float* x) const {
    const float w = Between(low_, high_, y_ - pull_);
    const float old = *x;
    *s = w;
    *x = Between(w < old ? w : old, w > old ? w : old, old - (y_ - w));
  }

 private:
  float y_;
  float alpha_;
  float low_;  // this and high_: the extent of y and the peers' values, which bounds w
  float high_;
  float pull_ = 0;
};

}  // namespace weightmesh
