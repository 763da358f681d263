// CodeKernels: the loops of a global model over one piece, for one CPU target. Any thread.
#pragma once

#include <cstdint>
#include <span>

#include "proto/update_passes.h"

namespace weightmesh::client {

// A *band* is one tile, or several that continue each other's rows. Memory gives those long rows
// faster than the short ones of each tile.
inline bool ContinuesBand(const update_code::Tile& left, const update_code::Tile& right) {
  return right.weights == left.weights + left.columns && right.stride == left.stride &&
         right.columns == left.columns && right.count == left.count &&
         left.columns % update_code::kBlock == 0 && left.columns < left.count;
}

// The first five give the same bits on every target. `code` begins with its header.
struct CodeKernels {
  void (*encode_updates)(std::span<const update_code::EncodePass> band,
                         update_code::Measure* measures);
  void (*apply_steps)(std::span<const update_code::ApplyPass> band);
  // Returns false if a value is not finite.
  bool (*encode)(const float* values, uint32_t count, uint8_t* code);
  void (*decode)(const uint8_t* code, uint32_t count, float* values);
  void (*add_step)(const uint8_t* code, uint32_t count, bool is_statistic, float* global);

  double (*sum_of_squares)(const float* values, size_t count);
  // Of a row-major `matrix`: matrix·matrixᵀ, and square·matrix.
  void (*gram)(const float* matrix, size_t rows, size_t columns, float* product);
  void (*multiply)(const float* square, const float* matrix, size_t rows, size_t columns,
                   float* product);
};

extern const CodeKernels kBaselineCodeKernels;
extern const CodeKernels kAvx2CodeKernels;  // only on x86-64

// As BestKernels of weights/kernels.h.
const CodeKernels& BestCodeKernels();

}  // namespace weightmesh::client
