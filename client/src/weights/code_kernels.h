// CodeKernels: the loops of a global model over one piece, for one CPU target. Any thread.
#pragma once

#include <cstdint>

#include "proto/update_passes.h"

namespace weightmesh::client {

// The first five give the same bits on every target. `code` begins with its header.
struct CodeKernels {
  update_code::Measure (*encode_update)(const update_code::EncodePass& pass);
  void (*apply_steps)(const update_code::ApplyPass& pass);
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
