// The two passes that a replica makes over its weights in a run with a global model (in the manner
// of DiLoCo). x are the replica's own weights, and g is its copy of the global model.
//
// - EncodeUpdate quantizes the *update* x - g, which the replica then sends.
// - ApplySteps adds the outer *steps* that come back to g and to x.
//
// Each call handles one *block* of up to 128 values, from the index `first` of a *piece*, which is
// a rectangular part of one tensor. update_code.h has the format of a piece's *code*. A *running
// statistic*, such as BatchNorm's, is sent as its value instead of a difference.
// cuda/kernels/update_kernels.h does the same on a GPU, with the same bits.
//
// In each sync a replica encodes and sends its update, and trains on. Later the steps arrive, and
// it applies them together with its `own` code of that update. From update_code.h come kPruned, the
// -0 that marks a weight which is exactly 0, and kMagnitude, which masks a float's sign away.
// AfterStep adds a step to g, gives 0 for a pruned one, and for a statistic takes the step as the
// new value. Least and Most are min and max, and WEIGHTMESH_ANYWHERE compiles for CPU and GPU.
#pragma once

#include <cstdint>

#include "cuda/arithmetic/update_code.h"

namespace weightmesh::update_code {

// Where a piece's weights x are: a rectangle within a tensor. Its values of g, and those of its
// code, follow each other row by row without gaps.
struct Tile {
  float* weights;   // the first one
  uint64_t stride;  // from one row to the next, in floats
  uint32_t columns;
  uint32_t count;  // of all its values
  uint32_t is_statistic;
};

// What the encoding has measured in one or more blocks.
struct Measure {
  int32_t largest;  // the largest |x - g|, as the bits of a float
  float squared;    // the sum of (x - g)²
  int32_t low;      // the smallest x, as OrderedBits: an integer that compares as the float does
  int32_t high;     // the largest x, likewise
  // How many blocks reach those two extremes. Many show that the script clamps its weights.
  uint32_t blocks_at_low;
  uint32_t blocks_at_high;
};

// The neutral element of Joined.
WEIGHTMESH_ANYWHERE Measure NoMeasure() { return {0, 0, INT32_MAX, INT32_MIN, 0, 0}; }

// The measure of both together.
WEIGHTMESH_ANYWHERE Measure Joined(const Measure& a, const Measure& b) {
  return {Most(a.largest, b.largest),
          a.squared + b.squared,
          Least(a.low, b.low),
          Most(a.high, b.high),
          (a.low <= b.low ? a.blocks_at_low : 0) + (b.low <= a.low ? b.blocks_at_low : 0),
          (a.high >= b.high ? a.blocks_at_high : 0) + (b.high >= a.high ? b.blocks_at_high : 0)};
}

struct EncodePass {
  Tile tile;
  const float* global;  // g; null: x itself is encoded, as for a running statistic
  uint8_t* code;        // the output for the piece; its header is not written
  uint32_t bits;        // of each value: 2, 4, 8 or 32
};

// The most outer steps that one pass applies. If more are pending, they are summed first.
constexpr uint32_t kStepsAtOnce = 6;
constexpr uint32_t kPassThreads = 128;  // of a GPU, for one piece

struct ApplyPass {
  Tile tile;
  float* global;          // g; null: the one step replaces x
  uint32_t moves_global;  // 0: g has had the steps already, and only x gets them
  uint32_t step_count;
  const uint8_t* steps[kStepsAtOnce];  // their codes
  const uint8_t* own;                  // the update of this replica that is in those steps, or null
  float low;                           // the steps take no weight beyond these
  float high;
};

// A pointer to the `count` weights from index `first` on, or null if they are not all in one row.
WEIGHTMESH_ANYWHERE float* InPlace(const Tile& tile, uint32_t first, uint32_t count) {
  const uint32_t column = first % tile.columns;
  return column + count <= tile.columns ? tile.weights + first / tile.columns * tile.stride + column
                                        : nullptr;
}

// Copies those weights row by row, into `values` or with kToTile out of it.
template <bool kToTile>
WEIGHTMESH_ANYWHERE void CopyBlock(const Tile& tile, uint32_t first, uint32_t count,
                                   float* values) {
  for (uint32_t done = 0; done < count;) {
    const uint32_t run = Least(count - done, tile.columns - (first + done) % tile.columns);
    float* const row = InPlace(tile, first + done, run);
    for (uint32_t i = 0; i < run; ++i) {
      if (kToTile) {
        row[i] = values[done + i];
      } else {
        values[done + i] = row[i];
      }
    }
    done += run;
  }
}

// Encodes one block of x - g. A weight that is exactly 0 is marked as pruned instead.
WEIGHTMESH_ANYWHERE Measure EncodeUpdate(const EncodePass& pass, uint32_t first, uint32_t count) {
  float copy[kBlock];
  float update[kBlock];
  const float* __restrict x = InPlace(pass.tile, first, count);
  if (x == nullptr) {
    CopyBlock</*kToTile=*/false>(pass.tile, first, count, copy);
    x = copy;
  }
  const float* const g = pass.global != nullptr ? pass.global + first : x;
  int32_t low = INT32_MAX;
  int32_t high = INT32_MIN;
  for (uint32_t i = 0; i < count; ++i) {
    const uint32_t difference = Fp32Bits(x[i] - g[i]);
    update[i] = Fp32FromBits((Fp32Bits(x[i]) & kMagnitude) == 0 ? kPruned : difference);
    low = Least(low, OrderedBits(x[i]));
    high = Most(high, OrderedBits(x[i]));
  }
  if (pass.global == nullptr) {
    for (uint32_t i = 0; i < count; ++i) update[i] = x[i];
  }
  for (uint32_t i = count; i < kBlock; ++i) update[i] = 0;
  uint8_t* const block =
      pass.code + sizeof(Header) + size_t{first / kBlock} * BlockBytes(pass.bits);
  const Magnitudes found = EncodeBlock(update, count, pass.bits, block);
  return {found.largest, found.squared, low, high, /*blocks_at_low=*/1, /*blocks_at_high=*/1};
}

// Applies the steps to one block: g += steps, and x += steps - own. The replica's own update is
// subtracted because x already has it, and the steps contain it again.
//
// A weight that the script has set to 0 stays 0, unlike one that was always 0. A running statistic
// stays between its old value and that of g, so a variance stays positive.
WEIGHTMESH_ANYWHERE void ApplySteps(const ApplyPass& pass, uint32_t first, uint32_t count) {
  const bool is_statistic = pass.tile.is_statistic != 0;
  float sum[kBlock];
  float other[kBlock];
  if (pass.global == nullptr) {
    DecodeBlock(pass.steps[0], first, count, sum);
    return CopyBlock</*kToTile=*/true>(pass.tile, first, count, sum);
  }
  float* __restrict const g = pass.global + first;
  // Decode the steps, apply each to g, and add them up in `sum`.
  if (pass.step_count == 0) {
    for (uint32_t i = 0; i < kBlock; ++i) sum[i] = 0;
  }
  for (uint32_t k = 0; k < pass.step_count; ++k) {
    float* const step = k == 0 ? sum : other;
    DecodeBlock(pass.steps[k], first, count, step);
    if (pass.moves_global != 0) {
      for (uint32_t i = 0; i < count; ++i) g[i] = AfterStep(g[i], step[i], is_statistic);
    }
    if (k > 0) {
      for (uint32_t i = 0; i < kBlock; ++i) sum[i] += other[i];
    }
  }
  // From here on `other` is the own update, or zeros. The first byte of a code is 0 if it is empty.
  if (pass.own != nullptr && pass.own[0] != 0) {
    DecodeBlock(pass.own, first, count, other);
  } else {
    if (is_statistic) return;  // without an own value there is no change to apply
    for (float& value : other) value = 0;
  }
  float copy[kBlock];
  float* const in_place = InPlace(pass.tile, first, count);
  if (in_place == nullptr) CopyBlock</*kToTile=*/false>(pass.tile, first, count, copy);
  float* const x = in_place != nullptr ? in_place : copy;
  const float low = pass.low;
  const float high = pass.high;
  // Cancel the change of each pruned weight: one that is 0, although g was not 0 before the steps.
  // Zeros are counted first, so that most blocks need not read g.
  uint32_t zeros = 0;
  for (uint32_t i = 0; i < count; ++i) zeros += (Fp32Bits(x[i]) & kMagnitude) == 0 ? 1 : 0;
  if (zeros != 0 && !is_statistic) {
    for (uint32_t i = 0; i < count; ++i) {
      // g already has the steps, so it equals their sum if it was 0 before. sum = other adds
      // nothing to x.
      if ((Fp32Bits(x[i]) & kMagnitude) == 0 && g[i] != sum[i]) sum[i] = other[i];
    }
  }
  // Both loops clamp the new x to limits that are widened to include the old x. NaN stays NaN,
  // because Least and Most then give their second argument.
  if (is_statistic) {
    for (uint32_t i = 0; i < count; ++i) {
      // x moves by the difference between the global value and the one that it has sent.
      x[i] = Least(Most(x[i], g[i]), Most(Least(x[i], g[i]), x[i] + (g[i] - other[i])));
    }
  } else {
    for (uint32_t i = 0; i < count; ++i) {
      x[i] = Least(Most(x[i], high), Most(Least(x[i], low), x[i] + (sum[i] - other[i])));
    }
  }
  if (in_place == nullptr) CopyBlock</*kToTile=*/true>(pass.tile, first, count, copy);
}

}  // namespace weightmesh::update_code
