// The CPU loops of a run that syncs one fragment of the model per round, with the widest vectors of
// the including file's instruction set. Everything is static or always inlined, so the linker never
// mixes the versions. Sums of floats have 16 lanes whatever the vector width, so all versions give
// the same bits.
//
// x is the trainer's weights, y their copy as it was sent, and s the outer optimizer's buffer.
//
//   Measure       copies x to y, and finds its extremes and its distance from s
//   EncodeModulo  quantizes y for the formats mod4 and mod8
//   Compare       decodes the peers' values, and sums their differences from y (the *pull*)
//   Step          averages, and takes the outer optimizer's step
//
// Those formats (cuda/arithmetic/modulo_wire.h) round each weight to an integer multiple of a
// *unit*, and send only the integer's low 4 or 8 bits, its *code*. The receiver takes the nearest
// integer with those bits to its own weight. For example, 1000 units are sent in 4 bits as 1000 mod
// 16 = 8. A receiver at 1003 units decodes 1000, but one at 1020 is *out of reach*, and decodes
// 1016. A *check*, which is a keyed sum of the high bits, shows the receiver such a mistake.
//
// More terms:
// - A *whole* is that integer. Adding kWholeRounder (1.5 · 2^23) to a float rounds it, and leaves
//   the integer in the low bits of the sum. So the loops keep a whole as the bits of that sum.
// - A *grid* describes a unit by `per_unit` = 1 / unit and `half_unit` = unit / 2.
// - A *run* is up to 2,048 weights with one unit. A ModuloRun has its weights `y`, their number
//   (`parameters`), the `own` grid, and the index `first` in its *block*, the unit of transfer.
// - Codes are stored in *rows* of 16 words. Weight i of a row is in word i mod 16, in the bit
//   *field* i / 16. The 16 lanes take kParts vectors, each of which is a *part*.
//
// A round calls Measure and EncodeModulo when it sends, and Compare and Step when the peers' values
// have arrived.
#pragma once

#if defined(__AVX2__)
#include <immintrin.h>
#endif

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "client/src/kernels/kernels.h"

namespace weightmesh::client::loops {

#if defined(__AVX512F__)
static constexpr size_t kWidth = 16;
#elif defined(__AVX2__)
static constexpr size_t kWidth = 8;
#else
static constexpr size_t kWidth = 4;
#endif
static constexpr size_t kLanes = kModuloRowWords;
static constexpr size_t kParts = kLanes / kWidth;  // vectors in 16 lanes

using Floats [[gnu::vector_size(4 * kWidth)]] = float;
using Words [[gnu::vector_size(4 * kWidth)]] = uint32_t;
using Integers [[gnu::vector_size(4 * kWidth)]] = int32_t;

#define WEIGHTMESH_LOOP [[gnu::always_inline]] static inline

template <typename Vector>
WEIGHTMESH_LOOP Vector Load(const void* from) {
  Vector vector;
  std::memcpy(&vector, from, sizeof vector);
  return vector;
}
template <typename Vector>
WEIGHTMESH_LOOP void Store(void* to, Vector vector) {
  std::memcpy(to, &vector, sizeof vector);
}
template <typename To, typename From>
WEIGHTMESH_LOOP To BitsAs(From from) {
  return __builtin_bit_cast(To, from);
}
// Prefetches a line into the L2 cache. The address need not be valid.
WEIGHTMESH_LOOP void Fetch(uintptr_t address) {
  __builtin_prefetch(BitsAs<const void*>(address), 0, 2);
}
template <typename Value>
WEIGHTMESH_LOOP Value Larger(Value a, Value b) {
  return a > b ? a : b;
}
template <typename Value>
WEIGHTMESH_LOOP Value Smaller(Value a, Value b) {
  return a < b ? a : b;
}
// The absolute values, as integers that sort like the floats.
WEIGHTMESH_LOOP Integers Magnitudes(Floats values) { return BitsAs<Integers>(values) & 0x7fffffff; }

WEIGHTMESH_LOOP int32_t LargestOf(Integers values) {
  int32_t largest = INT32_MIN;
  for (size_t k = 0; k < kWidth; ++k) largest = Larger<int32_t>(largest, values[k]);
  return largest;
}
// Adds up the 16 lanes in a fixed order.
WEIGHTMESH_LOOP float SumOf(const Floats (&parts)[kParts]) {
  float lanes[kLanes];
  std::memcpy(lanes, parts, sizeof lanes);
  for (size_t k = 0; k < 8; ++k) lanes[k] += lanes[k + 8];
  for (size_t k = 0; k < 4; ++k) lanes[k] += lanes[k + 4];
  return (lanes[0] + lanes[2]) + (lanes[1] + lanes[3]);
}

// A check is the sum of each weight's high bits times its *key*, so that errors rarely cancel. The
// key of weight i is groups[i / 16] · lanes[i mod 16].
struct CheckKeys {
  uint32_t groups[kKeyGroups];
  uint32_t lanes[kLanes];
};
static constexpr CheckKeys kKeys = [] {
  CheckKeys keys = {};
  for (uint32_t k = 0; k < kKeyGroups; ++k) keys.groups[k] = GroupKey(k);
  for (uint32_t k = 0; k < kLanes; ++k) keys.lanes[k] = LaneKey(k);
  return keys;
}();

// Completes a check. The loops multiply only by the group's key, and this applies the lanes' keys.
WEIGHTMESH_LOOP uint32_t CheckOf(const Words (&parts)[kParts]) {
  Words sums = {};
  for (size_t part = 0; part < kParts; ++part) {
    sums += parts[part] * Load<Words>(kKeys.lanes + part * kWidth);
  }
  uint32_t check = 0;
  for (size_t k = 0; k < kWidth; ++k) check += sums[k];
  return check;
}

// The bits of 2^-63, the smallest number whose square is a normal fp32 number. Smaller differences
// count as 0: with subnormal squares some CPUs take forty times as long.
static constexpr int32_t kSmallestDifference = 0x20000000;

// Copies x to y. Returns the extremes of x, and the largest and the summed squared |x - s|. Floats
// are compared as integers that sort the same way (OrderedBits), so NaN shows as an extreme. The
// lowest one is found as the maximum of the inverted integers.
static PieceMeasure Measure(const float* x, const float* s, size_t count, float* y) {
  Integers highest = Integers{} + INT32_MIN;
  Integers lowest_inverted = highest;
  Integers moves = {};
  Floats squares[kParts] = {};
  const size_t in_lanes = count - count % kLanes;
  for (size_t i = 0; i < in_lanes; i += kLanes) {
#pragma GCC unroll 4
    for (size_t part = 0; part < kParts; ++part) {
      const size_t at = i + part * kWidth;
      const auto values = Load<Floats>(x + at);
      Store(y + at, values);
      const Integers move = Magnitudes(values - Load<Floats>(s + at));
      const Integers ordered =
          BitsAs<Integers>(values) ^ (BitsAs<Integers>(values) >> 31 & INT32_MAX);
      highest = Larger(highest, ordered);
      lowest_inverted = Larger(lowest_inverted, ~ordered);
      moves = Larger(moves, move);
      const auto counted = BitsAs<Floats>(move & (move >= kSmallestDifference));
      squares[part] += counted * counted;
    }
  }
  const Int8Extent in_vectors = {~LargestOf(lowest_inverted), LargestOf(highest)};
  PieceMeasure measure = {.largest = 0,
                          .move = LargestOf(moves),
                          .squared = SumOf(squares),
                          .first = x[0],
                          .extent = in_vectors};
  Int8Extent& extent = measure.extent;
  for (size_t i = in_lanes; i < count; ++i) {
    y[i] = x[i];
    const float move = x[i] - s[i];
    extent.low = ~Larger(~extent.low, ~OrderedBits(x[i]));
    extent.high = Larger(extent.high, OrderedBits(x[i]));
    measure.move = Larger(measure.move, MagnitudeBits(move));
    if (MagnitudeBits(move) >= kSmallestDifference) measure.squared += move * move;
  }
  // Of a negative number, the inverted OrderedBits are the MagnitudeBits.
  measure.largest = Larger(extent.high, ~extent.low);
  return measure;
}

// The part of a run that fills whole rows, and so can be vectorized: its weights `begin` to `end`.
struct WholeRows {
  uint32_t begin;
  uint32_t end;
};
// Rows are aligned to the start of the block, so a run may begin and end in the middle of one.
template <uint32_t kBits>
WEIGHTMESH_LOOP WholeRows RowsOf(const ModuloRun& run) {
  constexpr uint32_t kRow = ModuloRowParameters(kBits);
  const uint32_t before = (kRow - run.first % kRow) % kRow;
  if (before >= run.parameters) return {run.parameters, run.parameters};
  return {before, before + (run.parameters - before) / kRow * kRow};
}

// Encodes the run's weights from `begin` to `end` one at a time, and returns their part of the
// check.
template <uint32_t kBits>
WEIGHTMESH_LOOP uint32_t EncodeSingly(const ModuloRun& run, uint32_t begin, uint32_t end,
                                      uint8_t* data) {
  uint32_t check = 0;
  for (uint32_t i = begin; i < end; ++i) {
    const uint32_t whole = WholeOf(run.own, run.y[i]);
    const uint32_t place = CodePlace(kBits, run.first + i, run.block_parameters);
    data[place / 8] |= static_cast<uint8_t>((whole % (1u << kBits)) << (place % 8));
    check += CheckTerm(kBits, run.first + i, whole);
  }
  return check;
}

// Writes the codes of a run into its block at `data`, and returns their check.
template <uint32_t kBits>
WEIGHTMESH_LOOP uint32_t EncodeRun(const ModuloRun run, uint8_t* data) {
  const WholeRows rows = RowsOf<kBits>(run);
  Words checks[kParts] = {};
  for (size_t i = rows.begin; i < rows.end; i += ModuloRowParameters(kBits)) {
    const uint32_t* const keys = kKeys.groups + (run.first + i) / kLanes % kKeyGroups;
    uint8_t* const row = data + (run.first + i) * kBits / 8;
#pragma GCC unroll 4
    for (size_t part = 0; part < kParts; ++part) {
      Words codes = {};
#pragma GCC unroll 8
      for (size_t field = 0; field < 32 / kBits; ++field) {
        const float* const from = run.y + i + field * kLanes + part * kWidth;
        if (part == 0) Fetch(BitsAs<uintptr_t>(from) + kStreamRangeParameters * sizeof(float));
        const auto y = Load<Floats>(from);
        const auto wholes = BitsAs<Words>(y * run.own.per_unit + kWholeRounder);
        // Each field enters at the top of the word, and shifts the earlier ones down.
        codes = (codes >> kBits) | (wholes << (32 - kBits));
        checks[part] += (wholes >> kBits) * keys[field];
      }
      Store(row + part * sizeof codes, codes);
    }
  }
  return CheckOf(checks) + EncodeSingly<kBits>(run, 0, rows.begin, data) +
         EncodeSingly<kBits>(run, rows.end, run.parameters, data);
}

static uint32_t EncodeModulo(const ModuloRun& run, std::byte* data) {
  auto* const bytes = reinterpret_cast<uint8_t*>(data);
  return run.bits == 4 ? EncodeRun<4>(run, bytes) : EncodeRun<8>(run, bytes);
}

// Compares the run's weights from `begin` to `end` with one peer's, one at a time, and adds to
// their pulls. A pull is half of the rounded difference, own minus peer, which cannot overflow.
template <uint32_t kBits>
WEIGHTMESH_LOOP void CompareSingly(const ModuloRun& run, const ModuloPeer& peer, uint32_t begin,
                                   uint32_t end, float* pulls, ModuloDifferences* found) {
  for (uint32_t i = begin; i < end; ++i) {
    const uint32_t place = CodePlace(kBits, run.first + i, run.block_parameters);
    const uint32_t code =
        (static_cast<uint32_t>(peer.data[place / 8]) >> place % 8) % (1u << kBits);
    const uint32_t whole = NearestWhole(peer.grid, kBits, code, run.y[i]);
    const float pull =
        HalfValueOf(run.own, WholeOf(run.own, run.y[i])) - HalfValueOf(peer.grid, whole);
    pulls[i] += pull;
    found->check += CheckTerm(kBits, run.first + i, whole);
    found->largest = Larger(found->largest, Larger(pull, -pull));
    found->squared += pull * pull;
  }
}

// CompareSingly for the whole rows. All peers share the loop, so y is rounded only once. Each
// vector of the 16 lanes has a pass of its own, because the sums of all would not fit into the
// registers. The loop is limited by arithmetic, so it also prefetches what the next loops will
// read: the next run of y, and the two arrays in `ahead`, which are s and x.
template <uint32_t kBits, size_t kPeers>
static void CompareRows(const ModuloRun run, const WholeRows rows,
                        const ModuloPeer* __restrict peers, const FetchAhead ahead,
                        float* __restrict pulls, ModuloDifferences* found) {
  Words checks[kPeers][kParts] = {};
  Floats squares[kPeers][kParts] = {};
  Integers largest[kPeers] = {};
  const auto next_y = BitsAs<uintptr_t>(run.y + run.parameters);
  size_t fetched = 0;  // bytes
#pragma GCC unroll 4
  for (size_t part = 0; part < kParts; ++part) {
    for (size_t i = rows.begin; i < rows.end; i += ModuloRowParameters(kBits)) {
      const uint32_t* const keys = kKeys.groups + (run.first + i) / kLanes % kKeyGroups;
      Words codes[kPeers];
      for (size_t nth = 0; nth < kPeers; ++nth) {
        const std::byte* const row = peers[nth].data + (run.first + i) * kBits / 8;
        codes[nth] = Load<Words>(row + part * sizeof(Words));
        // The peer's next block, whose checksum is verified next.
        Fetch(BitsAs<uintptr_t>(row) + kBlockBytes);
      }
      // Unrolled, this loop needs more registers than there are.
#pragma GCC unroll 1
      for (size_t field = 0; field < 32 / kBits; ++field, fetched += sizeof(Floats)) {
        Fetch(ahead.one + fetched);
        Fetch(ahead.other + fetched);
        Fetch(next_y + fetched);
        const size_t at = i + field * kLanes + part * kWidth;
        const auto y = Load<Floats>(run.y + at);
        // Half of the own value after rounding, as the peers see it.
        const Floats ours =
            ((y * run.own.per_unit + kWholeRounder) - kWholeRounder) * run.own.half_unit;
        Floats sum = {};
#pragma GCC unroll 4
        for (size_t nth = 0; nth < kPeers; ++nth) {
          const ModuloGrid& grid = peers[nth].grid;
          // `top` is the largest integer within reach of y. The peer's is the first at or below it
          // that has the code as its low bits.
          const auto top = BitsAs<Words>(y * grid.per_unit + ReachInUnits(kBits) + kWholeRounder);
          const Words whole = top - ((top - codes[nth]) & ((1u << kBits) - 1));
          const Floats pull = ours - (BitsAs<Floats>(whole) - kWholeRounder) * grid.half_unit;
          codes[nth] >>= kBits;
          checks[nth][part] += (whole >> kBits) * keys[field];
          squares[nth][part] += pull * pull;
          largest[nth] = Larger(largest[nth], Magnitudes(pull));
          sum = nth == 0 ? pull : sum + pull;
        }
        Store(pulls + at, sum);
      }
    }
  }
  for (size_t nth = 0; nth < kPeers; ++nth) {
    found[nth] = {CheckOf(checks[nth]), BitsAs<float>(LargestOf(largest[nth])),
                  SumOf(squares[nth])};
  }
}

// Sets the pulls of a run against `count` peers, and each peer's check and distances in `found`.
template <uint32_t kBits>
WEIGHTMESH_LOOP void CompareRun(const ModuloRun& run, const ModuloPeer* peers, size_t count,
                                const FetchAhead& ahead, float* pulls, ModuloDifferences* found) {
  static constexpr decltype(&CompareRows<kBits, 1>) kLoops[] = {
      CompareRows<kBits, 1>, CompareRows<kBits, 2>, CompareRows<kBits, 3>, CompareRows<kBits, 4>};
  static_assert(sizeof kLoops / sizeof kLoops[0] == kPeersMax);
  const WholeRows rows = RowsOf<kBits>(run);
  kLoops[count - 1](run, rows, peers, ahead, pulls, found);
  for (uint32_t i = 0; i < rows.begin; ++i) pulls[i] = 0;
  for (uint32_t i = rows.end; i < run.parameters; ++i) pulls[i] = 0;
  for (size_t nth = 0; nth < count; ++nth) {
    CompareSingly<kBits>(run, peers[nth], 0, rows.begin, pulls, &found[nth]);
    CompareSingly<kBits>(run, peers[nth], rows.end, run.parameters, pulls, &found[nth]);
  }
}

static void Compare(const ModuloRun& run, const ModuloPeer* peers, size_t count,
                    const FetchAhead& ahead, float* pulls, ModuloDifferences* found) {
  if (run.bits == 4) return CompareRun<4>(run, peers, count, ahead, pulls, found);
  CompareRun<8>(run, peers, count, ahead, pulls, found);
}

// Whether no lane of `y` or `old` is 0 or NaN, and all of `stepped` are finite. `old` and `stepped`
// are x before and after the step. A weight of 0 may be pruned, and must then stay 0.
WEIGHTMESH_LOOP bool AreOrdinary(Floats y, Floats old, Floats stepped) {
  const Floats zero = stepped * 0;  // NaN where `stepped` is not finite
#if defined(__AVX512F__)
  const __mmask16 good = _mm512_cmp_ps_mask(y, zero, _CMP_NEQ_OQ);
  return _mm512_mask_cmp_ps_mask(good, old, zero, _CMP_NEQ_OQ) == 0xffff;
#elif defined(__AVX2__)
  const Floats good = _mm256_cmp_ps(y, zero, _CMP_NEQ_OQ);
  return _mm256_movemask_ps(_mm256_and_ps(good, _mm256_cmp_ps(old, zero, _CMP_NEQ_OQ))) == 0xff;
#else
  using Halves [[gnu::vector_size(16)]] = uint64_t;
  const auto good = BitsAs<Halves>((BitsAs<Floats>(Magnitudes(y)) > zero) &
                                   (BitsAs<Floats>(Magnitudes(old)) > zero));
  return (good[0] & good[1]) == UINT64_MAX;
#endif
}

// The outer step for ordinary weights. With w the replicas' average:
//
//   e = w - s;   s += rate · e;   target = w + lead · e;   x = target,  or  x += target - y
//
// kAverages means that the rate is 1. kReplaces selects x = target, except for a weight that has
// moved too `far` since it was sent. The scalar StepWeight also handles pruned weights, overflow
// and bounds, which is more than half of its work. So this stops before the first vector that may
// need that, and returns how many weights are done. REQUIRES: `outer` has no bounds.
template <bool kAverages, bool kReplaces>
WEIGHTMESH_LOOP size_t StepOrdinary(const StepFactors factors, const OuterStep outer,
                                    const float* y, const float* pull, size_t count, float* s,
                                    float* x) {
  size_t i = 0;
  for (; i + kWidth <= count; i += kWidth) {
    const auto published = Load<Floats>(y + i);
    const auto old = Load<Floats>(x + i);
    // `per_pull` is the weight of one peer in the average, doubled where the pulls are halves.
    const Floats w = published - factors.per_pull * Load<Floats>(pull + i);
    const Floats trail = Load<Floats>(s + i);
    const Floats behind = trail - w;  // -e
    const Floats target = w - outer.lead * behind;
    const Floats added = old - (published - target);
    const Integers is_far = BitsAs<Floats>(Magnitudes(old - published)) > outer.far;
    const Floats stepped = kReplaces ? (is_far ? added : target) : added;
    if (!AreOrdinary(published, old, stepped)) break;
    Store(s + i, kAverages ? w : trail - outer.rate * behind);
    Store(x + i, stepped);
  }
  return i;
}

// Where StepOrdinary stops, this many weights take StepWeight. So a pruned tensor wastes few tries,
// and a single zero slows few weights.
static constexpr size_t kExceptionalWeights = 128;

// The outer step for `count` weights: vectorized where possible, and with StepWeight elsewhere.
template <bool kAverages, bool kReplaces>
WEIGHTMESH_LOOP void StepAll(const StepFactors factors, const OuterStep outer,
                             const float* __restrict y, const float* __restrict pull, size_t count,
                             float* __restrict s, float* __restrict x) {
  for (size_t i = 0; i < count;) {
    size_t end = count;
    // With bounds for the weights, all of them take StepWeight.
    if (!HasLimits(outer)) {
      i += StepOrdinary<kAverages, kReplaces>(factors, outer, y + i, pull + i, count - i, s + i,
                                              x + i);
      end = Smaller(count, i + kExceptionalWeights);
    }
    for (; i < end; ++i) {
      StepWeight(factors, outer, kAverages, kReplaces, y[i], pull[i], s + i, x + i);
    }
  }
}

static void Step(const StepFactors& factors, const OuterStep& outer, const float* y,
                 const float* pull, size_t count, float* s, float* x) {
  if (outer.rate == 1) {
    if (outer.replaces != 0) return StepAll<true, true>(factors, outer, y, pull, count, s, x);
    return StepAll<true, false>(factors, outer, y, pull, count, s, x);
  }
  if (outer.replaces != 0) return StepAll<false, true>(factors, outer, y, pull, count, s, x);
  StepAll<false, false>(factors, outer, y, pull, count, s, x);
}

}  // namespace weightmesh::client::loops
