// CodeKernels: the table of CPU loops with which the global model quantizes, decodes and combines
// the values of one piece of a segment. There is one table for each instruction set. Any thread.
#pragma once

#include <cstdint>
#include <span>
#include <string_view>

#include "proto/update_passes.h"

namespace weightmesh::client {

// A *band* is one tile, or several that continue each other's rows. Memory gives those long rows
// faster than the short ones of each tile.
inline bool ContinuesBand(const update_code::Tile& left, const update_code::Tile& right) {
  return right.weights == left.weights + left.columns && right.stride == left.stride &&
         right.columns == left.columns && right.count == left.count &&
         left.columns % update_code::kBlock == 0 && left.columns < left.count;
}

// One piece of an update u, on its way into an owner's sums.
struct Summand {
  const uint8_t* code;
  uint32_t count;
  const float* global;
  uint8_t* pruned;  // is cleared where u does not say that the weight is 0
  float* mean;      // += share·u, and -= zero_share·g where it does
  float share;
  float zero_share;
  float* trained;  // += factor·v, with v = u + decay·g; may be null
  float factor;
  float decay;
};

// One piece of an owner's result, on its way into a code.
struct Outgoing {
  uint8_t* code;  // gets sent + owed
  uint32_t count;
  const float* sent;
  const uint8_t* pruned;
  const float* full;
  uint16_t* owed;  // += full - what the code carries, in bf16; may be null
};

// A row-major matrix M, which becomes M + gain·(1 + damping·G/‖G‖)⁻¹·M, with G = M·Mᵀ and the
// Frobenius norm. REQUIRES: its values are about 1.
struct Spectrum {
  static constexpr size_t kPadding = 32;
  static size_t RoomFor(size_t rows, size_t columns) {
    return (update_code::Least(rows, columns) + kPadding) * (rows + columns + 2 * kPadding + 1);
  }

  float* matrix;
  size_t rows;
  size_t columns;
  float damping;
  float gain;
  float* room;  // for RoomFor values
};

// All but the last give the same bits on every target. `code` begins with its header.
struct CodeKernels {
  void (*encode_updates)(std::span<const update_code::EncodePass> band,
                         update_code::Measure* measures);
  void (*apply_steps)(std::span<const update_code::ApplyPass> band);
  // Returns false if a value is not finite.
  bool (*encode)(const float* values, uint32_t count, uint8_t* code);
  void (*decode)(const uint8_t* code, uint32_t count, float* values);
  void (*add_step)(const uint8_t* code, uint32_t count, bool is_statistic, float* global);

  // For an owner.
  double (*sum_of_squares)(const float* values, size_t count);
  double (*squares_of_code)(const uint8_t* code, uint32_t count);
  // Returns the sum of the squares of v if there is a decay, and otherwise 0.
  double (*add_summand)(const Summand& summand);
  // As `encode`.
  bool (*encode_result)(const Outgoing& result);
  // Values whose magnitude is at most `negligible` become 0.
  void (*scale)(float factor, float negligible, float* values, size_t count);
  // sum = a·x + b·y, where `sum` may be x.
  void (*combine)(float a, const float* x, float b, const float* y, float* sum, size_t count);
  void (*filter_spectrum)(const Spectrum& of);
};

extern const CodeKernels kBaselineCodeKernels;
// Only on x86-64.
extern const CodeKernels kAvx2CodeKernels;
extern const CodeKernels kAvx512CodeKernels;

// For a `target` of weights/kernels.h, and for its BestKernels.
const CodeKernels& CodeKernelsFor(std::string_view target);
const CodeKernels& BestCodeKernels();

}  // namespace weightmesh::client
