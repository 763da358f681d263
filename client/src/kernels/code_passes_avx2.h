// Hand-vectorized AVX2 versions of the two passes over the trainer's weights x that
// local_steps="auto" makes after a training step. *Encode* quantizes the update x - g, where g is
// the model that all replicas share. *Apply* adds the averaged step to x, and subtracts the
// replica's own update. Both give exactly the bits of the portable reference in
// cuda/arithmetic/update_passes.h.
//
// The model is cut into *tiles*, and a *band* is a list of tiles side by side in one matrix. A
// tile's quantized form, its *code*, has *blocks* of 128 values: a scale of 2 bytes, and then 2 or
// 4 bits per value. With n bytes, byte j holds the values j, j + n, j + 2n and so on. A *sparse*
// block has whole levels around 0, and a dense one (2 bits only) has the levels ±0.5 and ±1.5.
//
// This file handles only the *usual* block: it is whole, has 2 or 4 bits, and its weights are
// finite and not 0. A weight of 0 counts as *pruned*, and has a special code. Every other block
// goes to the reference.
//
// The entry points are EncodeUpdates and ApplySteps. Each takes a band of *passes*, one for each
// tile. A pass has the `tile` (its first weight, its `columns`, the `stride` between its rows, and
// the `count` of its values), its part of g (`global`), and its codes. A Measure has a tile's
// largest and summed squared update, and the `low` and `high` extremes of x. Extremes are held as
// integers that sort like the floats (OrderedBits).
#pragma once

#include <immintrin.h>

#include "client/src/kernels/code_loops.h"

namespace weightmesh::client::code_avx2 {

using update_code::ApplyPass;
using update_code::BlockBytes;
using update_code::EncodePass;
using update_code::kBlock;
using update_code::Measure;
using update_code::Tile;

constexpr size_t kVectors = kBlock / 8;  // per block
// How far ahead the weights are prefetched. The passes are bound by memory, not by arithmetic.
constexpr uint32_t kBlocksAhead = 10;

// The position of one whole block in a band.
struct Place {
  uint32_t tile;   // the index in the band
  uint32_t block;  // the index in the tile
  float* x;        // its weights, or null if they are split between two rows
};

// Walks through the whole blocks of a band in the order in which x lies in memory: along one row of
// all tiles, and then the next row.
class Cursor {
 public:
  Cursor(const Tile& first, size_t tiles, uint32_t skipped_blocks = 0)
      : first_(first), tiles_(static_cast<uint32_t>(tiles)) {
    for (uint32_t k = 0; k < skipped_blocks; ++k) Advance();
  }

  Place Next() {
    const Place place = {tile_, block_, column_ + kBlock <= first_.columns ? weights() : nullptr};
    Advance();
    return place;
  }
  // Next for a cursor that only prefetches. For a block that is split between two rows, it
  // prefetches the second part itself, and returns 128 values that end with the first part.
  Place NextAhead() {
    float* const x = weights();
    Place place = Next();
    if (place.x != nullptr) return place;
    for (uint32_t i = 0; i < column_; i += 16) __builtin_prefetch(first_.weights + row_ + i);
    place.x = x - column_;
    return place;
  }

 private:
  float* weights() const {
    return first_.weights + row_ + size_t{tile_} * first_.columns + column_;
  }
  // Moves on by one block. At the end of a tile's row it goes to the same row of the next tile, and
  // so back by a row's blocks. After the last tile it goes to the next row of the first.
  void Advance() {
    ++block_;
    for (column_ += kBlock; column_ >= first_.columns; column_ -= first_.columns) {
      if (++tile_ < tiles_) {
        block_ -= first_.columns / kBlock;
      } else {
        tile_ = 0;
        row_ += first_.stride;
      }
    }
  }

  const Tile first_;
  const uint32_t tiles_;
  uint32_t tile_ = 0;
  uint32_t block_ = 0;
  uint32_t column_ = 0;  // within the tile
  uint64_t row_ = 0;     // the offset of the row's first value
};

// Where the block begins in its tile's code.
template <uint32_t kBits>
static size_t CodeOffset(const Place& place) {
  return sizeof(update_code::Header) + size_t{place.block} * BlockBytes(kBits);
}

// Prefetches some of the eight cache lines of a later block. Many requests at once would stall.
static void PrefetchLines(const float* block, size_t first, size_t end) {
  for (size_t line = first; line < end; ++line) __builtin_prefetch(block + 16 * line);
}

// Reduces the eight lanes to one value. SumOf and MaxOf are the sum and the maximum.
template <typename Join>
static int32_t OverLanes(__m256i lanes, const Join& join) {
  __m128i half = join(_mm256_castsi256_si128(lanes), _mm256_extracti128_si256(lanes, 1));
  half = join(half, _mm_shuffle_epi32(half, 0x4e));
  return _mm_cvtsi128_si32(join(half, _mm_shuffle_epi32(half, 0xb1)));
}
static int32_t SumOf(__m256i lanes) {
  return OverLanes(lanes, [](__m128i a, __m128i b) { return _mm_add_epi32(a, b); });
}
static int32_t MaxOf(__m256i lanes) {
  return OverLanes(lanes, [](__m128i a, __m128i b) { return _mm_max_epi32(a, b); });
}
static float MaxOf(__m256 lanes) {
  return Fp32FromBits(OverLanes(_mm256_castps_si256(lanes), [](__m128i a, __m128i b) {
    return _mm_castps_si128(_mm_max_ps(_mm_castsi128_ps(a), _mm_castsi128_ps(b)));
  }));
}
// Sets the lanes of `marks` in which `values` is 0.
static __m256 MarkZeros(__m256 marks, __m256 values) {
  return _mm256_or_ps(marks, _mm256_cmp_ps(values, _mm256_setzero_ps(), _CMP_EQ_OQ));
}

// --- encode ---

// A block on its way through the three stages: Subtract, ChooseScale and Pack. Each stage ends in a
// long chain of scalar operations. So the loop is software-pipelined, with three neighboring blocks
// in different stages at a time.
struct Draft {
  __m256 update[kVectors];  // x - g
  Place place;
  uint8_t* code;
  bool is_usual;
  update_code::Sizes sizes;  // statistics of the magnitudes, from which the scale is chosen
  float size_factor;         // scales the magnitudes to integers of at most 1024
  // It may hold the tile's lowest or highest weight, by which the library detects a script that
  // clamps them. Only then are the next two set.
  bool may_be_extreme;
  int32_t low;
  int32_t high;
  update_code::Levels levels;  // the factor and the offset that turn a value into its code
};

// Stage 1: computes x - g and its largest magnitude, and looks for zeros and extremes in x.
template <uint32_t kBits>
static void Subtract(const float* x, const float* g, const Measure& so_far, Draft* draft) {
  const __m256i magnitude = _mm256_set1_epi32(update_code::kMagnitude);
  __m256i largest = _mm256_setzero_si256();
  __m256i least = magnitude;
  __m256 zeros = _mm256_setzero_ps();
  __m256 low = _mm256_loadu_ps(x);
  __m256 high = low;
#pragma GCC unroll 4
  for (size_t k = 0; k < kVectors; ++k) {
    const __m256 weights = _mm256_loadu_ps(x + 8 * k);
    const __m256 update = weights - _mm256_loadu_ps(g + 8 * k);
    draft->update[k] = update;
    largest = _mm256_max_epi32(largest, _mm256_castps_si256(update) & magnitude);
    least = _mm256_min_epi32(least, _mm256_castps_si256(update) & magnitude);
    zeros = MarkZeros(zeros, weights);
    low = _mm256_min_ps(low, weights);
    high = _mm256_max_ps(high, weights);
  }
  draft->sizes.largest = MaxOf(largest);
  // `zeros` marks weights of 0, and `has_zeros` is about updates of 0. Only 2 bits need to know of
  // those, because a dense block has no level for them.
  draft->sizes.has_zeros =
      kBits == 2 && _mm256_movemask_epi8(_mm256_cmpeq_epi32(least, _mm256_setzero_si256())) != 0;
  draft->size_factor = update_code::SizeFactor(draft->sizes.largest);
  draft->is_usual = _mm256_movemask_ps(zeros) == 0;
  // Most blocks lie strictly within the tile's extremes so far, and need no reduction of their own.
  const __m256 is_inside =
      _mm256_and_ps(_mm256_cmp_ps(low, _mm256_set1_ps(FromOrderedBits(so_far.low)), _CMP_GT_OQ),
                    _mm256_cmp_ps(high, _mm256_set1_ps(FromOrderedBits(so_far.high)), _CMP_LT_OQ));
  draft->may_be_extreme = _mm256_movemask_ps(is_inside) != 0xff;
  if (!draft->may_be_extreme) return;
  draft->low = OrderedBits(-MaxOf(-low));
  draft->high = OrderedBits(MaxOf(high));
}

// Two vectors times `factor`, as 16 integers in the order of _mm256_packs_epi32.
static __m256i Truncated(const __m256* values, float factor) {
  return _mm256_packs_epi32(_mm256_cvttps_epi32(values[0] * factor),
                            _mm256_cvttps_epi32(values[1] * factor));
}

// Stage 2: sums the magnitudes and their squares as integers, and writes the block's scale.
template <uint32_t kBits>
static void ChooseScale(Draft* draft) {
  // `largest` is a float's bit pattern, so NaN and infinity exceed the limit.
  draft->is_usual &= draft->sizes.largest <= update_code::kLargest;
  if (!draft->is_usual) return;
  __m256i sums = _mm256_setzero_si256();
  __m256i squares = sums;
  for (size_t k = 0; k < kVectors; k += 2) {
    const __m256i sizes = Truncated(&draft->update[k], draft->size_factor);
    sums = _mm256_add_epi16(sums, _mm256_abs_epi16(sizes));
    squares = _mm256_add_epi32(squares, _mm256_madd_epi16(sizes, sizes));
  }
  draft->sizes.sum = kBits == 2 ? SumOf(_mm256_madd_epi16(sums, _mm256_set1_epi16(1))) : 0;
  draft->sizes.squares = SumOf(squares);
  draft->levels = update_code::WriteScale<kBits>(draft->sizes, kBlock, draft->code);
}

// Stage 3: rounds the values to their levels, in fixed point with 9 fractional bits, and packs them
// into bytes. It also adds the block's norm and extremes to `measure`.
template <uint32_t kBits>
static void Pack(const Draft& draft, Measure* measure) {
  const update_code::Levels levels = draft.levels;
  const __m256i shift = _mm256_set1_epi16(static_cast<int16_t>(levels.shift));
  const __m256i lowest = _mm256_set1_epi8(static_cast<char>(levels.lowest));
  const auto levels_at = [&](size_t k) {
    return _mm256_srai_epi16(_mm256_adds_epi16(Truncated(&draft.update[k], levels.factor), shift),
                             9);
  };
  for (size_t j = 0; j < kBits / 2; ++j) {
    __m256i bytes = _mm256_setzero_si256();
    for (size_t part = 0; part < 8 / kBits; ++part) {
      const size_t k = 4 * j + part * 2 * kBits;
      __m256i codes = _mm256_packs_epi16(levels_at(k), levels_at(k + 2));
      codes = _mm256_min_epi8(_mm256_max_epi8(codes, lowest), _mm256_set1_epi8((1 << kBits) - 1));
      bytes |= _mm256_slli_epi16(codes, static_cast<int>(part * kBits));
    }
    // The pack instructions interleave the two halves of a register, and this undoes that.
    bytes = _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    memcpy(draft.code + 2 + j * sizeof bytes, &bytes, sizeof bytes);
  }
  const update_code::Magnitudes found = MagnitudesOf(draft.sizes);
  measure->largest = update_code::Most(measure->largest, found.largest);
  measure->squared += found.squared;
  // Joined merges two Measures. This one has only the extremes, each reached by one block.
  if (draft.may_be_extreme) *measure = Joined(*measure, {0, 0, draft.low, draft.high, 1, 1});
}

// Encodes one block with the reference. It is not inlined, so that the main loop stays small.
[[gnu::noinline]] static Measure EncodeUnusual(const EncodePass& pass, uint32_t first) {
  return first + kBlock <= pass.tile.count
             ? update_code::EncodeUpdate(pass, first, kBlock)
             : update_code::EncodeUpdate(pass, first, pass.tile.count % kBlock);
}

// Encodes a band. Iteration k runs stage 1 of block k, stage 2 of block k - 1, and stage 3 of block
// k - 2, with the prefetches spread between them.
template <uint32_t kBits>
[[gnu::flatten]] static void EncodeWith(std::span<const EncodePass> band, Measure* measures) {
  const Tile& first = band[0].tile;
  const size_t blocks = first.count / kBlock * band.size();
  Cursor cursor(first, band.size());
  Cursor ahead(first, band.size(), kBlocksAhead);
  for (size_t k = 0; k < band.size(); ++k) measures[k] = update_code::NoMeasure();
  Draft drafts[4] = {};  // a ring, of which three are in use at a time
  for (size_t k = 0; k < blocks + 2; ++k) {
    // The block to prefetch. Near the end there is none, and the first one stands in.
    const Place later = k + kBlocksAhead < blocks ? ahead.NextAhead() : Place{0, 0, first.weights};
    const float* const later_g = band[later.tile].global + size_t{later.block} * kBlock;
    PrefetchLines(later.x, 0, 6);
    if (k < blocks) {
      Draft& draft = drafts[k % 4];
      draft.place = cursor.Next();
      const auto [tile, block, x] = draft.place;
      draft.code = band[tile].code + CodeOffset<kBits>(draft.place);
      float copy[kBlock];
      if (x == nullptr)
        update_code::CopyBlock</*kToTile=*/false>(first, block * kBlock, kBlock, copy);
      Subtract<kBits>(x != nullptr ? x : copy, band[tile].global + size_t{block} * kBlock,
                      measures[tile], &draft);
    }
    PrefetchLines(later.x, 6, 8);
    PrefetchLines(later_g, 0, 4);
    if (k >= 1 && k <= blocks) ChooseScale<kBits>(&drafts[(k - 1) % 4]);
    PrefetchLines(later_g, 4, 8);
    __builtin_prefetch(band[later.tile].code + CodeOffset<kBits>(later));
    if (k < 2) continue;
    const Draft& draft = drafts[(k - 2) % 4];
    const auto [tile, block, x] = draft.place;
    if (draft.is_usual) {
      Pack<kBits>(draft, &measures[tile]);
    } else {
      measures[tile] = Joined(measures[tile], EncodeUnusual(band[tile], block * kBlock));
    }
  }
  // Only a band of one tile can end in a partial block.
  if (first.count % kBlock != 0)
    *measures = Joined(*measures, EncodeUnusual(band[0], first.count / kBlock * kBlock));
}

// The pass's bits per value, or 0 if it encodes x itself and so has no usual blocks.
static uint32_t UsualBits(const EncodePass& pass) { return pass.global != nullptr ? pass.bits : 0; }

// Splits a band into runs of tiles with the same bits, and picks the loop for each.
static void EncodeUpdates(std::span<const EncodePass> band, Measure* measures) {
  for (size_t count = 0; !band.empty(); band = band.subspan(count), measures += count) {
    const uint32_t bits = UsualBits(band[0]);
    for (count = 1; count < band.size() && UsualBits(band[count]) == bits;) ++count;
    const auto encode = bits == 2   ? EncodeWith<2>
                        : bits == 4 ? EncodeWith<4>
                                    : code_loops::EncodeUpdates;
    encode(band.first(count), measures);
  }
}

// --- apply ---

// Decodes one block, eight values at a time. Unlike the reference, it gives +0 for the code of a
// pruned weight, which makes no difference when that is added to a weight other than 0.
template <uint32_t kBits>
class Values;

template <>
class Values<2> {
 public:
  explicit Values(const uint8_t* block) {
    static constexpr __m128 kLevels[] = {{-1.5, -0.5, 0.5, 1.5}, {0, -1, 0, 1}};  // dense, sparse
    table_ = _mm256_broadcast_ps(&kLevels[update_code::IsSparse(block) ? 1 : 0]) *
             update_code::ScaleOf(block);
    for (size_t j = 0; j < 4; ++j)
      bytes_[j] = _mm256_cvtepu8_epi32(_mm_loadu_si64(block + 2 + 8 * j));
  }
  __m256 Vector(size_t k) const {
    return _mm256_permutevar_ps(table_,
                                _mm256_srli_epi32(bytes_[k % 4], static_cast<int>(k / 4 * 2)));
  }

 private:
  __m256 table_;
  __m256i bytes_[4];
};

// REQUIRES: the block is sparse.
template <>
class Values<4> {
 public:
  explicit Values(const uint8_t* block) : scale_(update_code::ScaleOf(block)) {
    const __m256i table = _mm256_broadcastsi128_si256(
        _mm_setr_epi8(0, -7, -6, -5, -4, -3, -2, -1, 0, 1, 2, 3, 4, 5, 6, 7));
    for (size_t j = 0; j < 4; ++j) {
      const __m256i bytes =
          _mm256_loadu_si256(reinterpret_cast<const __m256i*>(block + 2 + j % 2 * 32));
      const __m256i codes = _mm256_srli_epi16(bytes, j < 2 ? 0 : 4) & _mm256_set1_epi8(15);
      levels_[j] = _mm256_shuffle_epi8(table, codes);
    }
    // This forces the levels into memory. Widening them with a load takes fewer instructions than
    // widening them from a register.
    asm("" : "+m"(levels_));
  }
  __m256 Vector(size_t k) const {
    const __m128i levels = _mm_loadu_si64(reinterpret_cast<const int8_t*>(levels_) + 8 * k);
    return _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(levels)) * scale_;
  }

 private:
  __m256i levels_[4];
  float scale_;
};

// x += step - own for one block. Returns false, and changes nothing, if the block is not usual.
template <uint32_t kBits>
static bool AddDifference(const uint8_t* step_block, const uint8_t* own_block, float* x) {
  if (kBits == 4 && !(update_code::IsSparse(step_block) && update_code::IsSparse(own_block)))
    return false;
  __m256 zeros = _mm256_setzero_ps();
  for (size_t k = 0; k < kVectors; ++k) zeros = MarkZeros(zeros, _mm256_loadu_ps(x + 8 * k));
  if (_mm256_movemask_ps(zeros) != 0) return false;
  const Values<kBits> step(step_block);
  const Values<kBits> own(own_block);
#pragma GCC unroll 16
  for (size_t k = 0; k < kVectors; ++k)
    _mm256_storeu_ps(x + 8 * k, _mm256_loadu_ps(x + 8 * k) + (step.Vector(k) - own.Vector(k)));
  return true;
}

// Applies one block with the reference.
[[gnu::noinline]] static void ApplyUnusual(const ApplyPass& pass, uint32_t first) {
  if (first + kBlock <= pass.tile.count) {
    update_code::ApplySteps(pass, first, kBlock);
  } else {
    update_code::ApplySteps(pass, first, pass.tile.count % kBlock);
  }
}

// Applies the step to a band. A block that is split between two rows goes through a copy.
template <uint32_t kBits>
[[gnu::flatten]] static void ApplyWith(std::span<const ApplyPass> band) {
  const Tile& first = band[0].tile;
  const size_t blocks = first.count / kBlock * band.size();
  Cursor cursor(first, band.size());
  Cursor ahead(first, band.size(), kBlocksAhead);
  for (size_t k = 0; k < blocks; ++k) {
    if (k + kBlocksAhead < blocks) {
      const Place later = ahead.NextAhead();
      PrefetchLines(later.x, 0, 8);
      __builtin_prefetch(band[later.tile].steps[0] + CodeOffset<kBits>(later));
      __builtin_prefetch(band[later.tile].own + CodeOffset<kBits>(later));
    }
    const Place place = cursor.Next();
    const auto [tile, block, x] = place;
    const ApplyPass& pass = band[tile];
    const size_t offset = CodeOffset<kBits>(place);
    float copy[kBlock];
    if (x == nullptr)
      update_code::CopyBlock</*kToTile=*/false>(first, block * kBlock, kBlock, copy);
    if (!AddDifference<kBits>(pass.steps[0] + offset, pass.own + offset, x != nullptr ? x : copy)) {
      ApplyUnusual(pass, block * kBlock);
    } else if (x == nullptr) {
      update_code::CopyBlock</*kToTile=*/true>(first, block * kBlock, kBlock, copy);
    }
  }
  if (first.count % kBlock != 0) ApplyUnusual(band[0], first.count / kBlock * kBlock);
}

// The pass's bits per value, or 0 if it needs the reference. The usual pass has one step, an own
// update with the same bits (the first byte of a code), and no bounds for the weights.
// `moves_global` would ask to add the step to g, too. A *statistic*, such as a running mean, is
// sent as its value, and not as a difference.
static uint32_t UsualBits(const ApplyPass& pass) {
  const bool is_usual = pass.global != nullptr && pass.moves_global == 0 &&
                        pass.tile.is_statistic == 0 && pass.step_count == 1 &&
                        pass.own != nullptr && pass.own[0] == pass.steps[0][0] &&
                        pass.low == -INFINITY && pass.high == INFINITY;
  return is_usual ? pass.own[0] : 0;
}

// Splits a band into runs of tiles with the same bits, and picks the loop for each.
static void ApplySteps(std::span<const ApplyPass> band) {
  for (size_t count = 0; !band.empty(); band = band.subspan(count)) {
    const uint32_t bits = UsualBits(band[0]);
    for (count = 1; count < band.size() && UsualBits(band[count]) == bits;) ++count;
    const auto apply = bits == 2 ? ApplyWith<2> : bits == 4 ? ApplyWith<4> : code_loops::ApplySteps;
    apply(band.first(count));
  }
}

}  // namespace weightmesh::client::code_avx2
