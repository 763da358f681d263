// The functions of code_kernels.h, for the CPU target of the including file.
#pragma once

#if defined(WEIGHTMESH_HAS_EIGEN)
#include <Eigen/Core>
#endif

#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::code_loops {

using update_code::kBlock;

// Whole blocks get a constant count, so that their loops have no remainder.
template <typename Work>
[[gnu::always_inline]] static inline void ForBlocks(uint32_t count, const Work& work) {
  uint32_t first = 0;
  for (; first + kBlock <= count; first += kBlock) work(first, kBlock);
  if (first < count) work(first, count % kBlock);
}

// The rows of a tile are too short for the processor's own prefetching.
[[gnu::always_inline]] static inline void FetchAhead(const update_code::Tile& tile,
                                                     uint32_t first) {
  if (first + 5 * kBlock > tile.count) return;
  const float* const ahead = update_code::InPlace(tile, first + 4 * kBlock, 0);
  for (uint32_t i = 0; i < kBlock; i += 16) __builtin_prefetch(ahead + i);
}

[[gnu::flatten]] static void EncodeUpdates(std::span<const update_code::EncodePass> band,
                                           update_code::Measure* measures) {
  for (const update_code::EncodePass& pass : band) {
    update_code::Measure measure = update_code::NoMeasure();
    ForBlocks(pass.tile.count, [&](uint32_t first, uint32_t count) {
      FetchAhead(pass.tile, first);
      measure = Joined(measure, update_code::EncodeUpdate(pass, first, count));
    });
    *measures++ = measure;
  }
}

[[gnu::flatten]] static void ApplySteps(std::span<const update_code::ApplyPass> band) {
  for (const update_code::ApplyPass& pass : band) {
    ForBlocks(pass.tile.count, [&](uint32_t first, uint32_t count) {
      FetchAhead(pass.tile, first);
      update_code::ApplySteps(pass, first, count);
    });
  }
}

static bool Encode(const float* values, uint32_t size, uint8_t* code) {
  uint8_t* block = code + sizeof(update_code::Header);
  bool is_finite = true;
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float padded[kBlock] = {};
    memcpy(padded, values + first, count * sizeof(float));
    is_finite &=
        update_code::EncodeBlock(padded, count, code[0], block).largest <= update_code::kLargest;
    block += update_code::BlockBytes(code[0]);
  });
  return is_finite;
}

static void Decode(const uint8_t* code, uint32_t size, float* values) {
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float padded[kBlock];
    update_code::DecodeBlock(code, first, count, count == kBlock ? values + first : padded);
    if (count != kBlock) memcpy(values + first, padded, count * sizeof(float));
  });
}

static void AddStep(const uint8_t* code, uint32_t size, bool is_statistic, float* global) {
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float step[kBlock];
    update_code::DecodeBlock(code, first, count, step);
    float* const g = global + first;
    for (uint32_t i = 0; i < count; ++i) g[i] = update_code::AfterStep(g[i], step[i], is_statistic);
  });
}

static double SumOfSquares(const float* values, size_t count) {
  constexpr size_t kLanes = 32;
  double lanes[kLanes] = {};
  for (; count >= kLanes; count -= kLanes, values += kLanes) {
    for (size_t k = 0; k < kLanes; ++k) lanes[k] += double{values[k]} * values[k];
  }
  double sum = 0;
  for (size_t k = 0; k < kLanes; ++k)
    sum += lanes[k] + (k < count ? double{values[k]} * values[k] : 0);
  return sum;
}

#if defined(WEIGHTMESH_HAS_EIGEN)

// Eigen reads a row-major matrix as its transpose.
template <typename Matrix, typename Value>
static Eigen::Map<Matrix> Transposed(Value* values, size_t rows, size_t columns) {
  return {values, static_cast<Eigen::Index>(columns), static_cast<Eigen::Index>(rows)};
}

static void Gram(const float* matrix, size_t rows, size_t columns, float* product) {
  const auto tall = Transposed<const Eigen::MatrixXf>(matrix, rows, columns);
  auto result = Transposed<Eigen::MatrixXf>(product, rows, rows);
  result.triangularView<Eigen::Lower>() = tall.transpose() * tall;
  result.triangularView<Eigen::StrictlyUpper>() = result.transpose();
}

static void Multiply(const float* square, const float* matrix, size_t rows, size_t columns,
                     float* product) {
  Transposed<Eigen::MatrixXf>(product, rows, columns).noalias() =
      Transposed<const Eigen::MatrixXf>(matrix, rows, columns) *
      Transposed<const Eigen::MatrixXf>(square, rows, rows);
}

#else

static void Gram(const float* matrix, size_t rows, size_t columns, float* product) {
  for (size_t i = 0; i < rows; ++i) {
    for (size_t j = 0; j <= i; ++j) {
      float sum = 0;
      for (size_t k = 0; k < columns; ++k) sum += matrix[i * columns + k] * matrix[j * columns + k];
      product[i * rows + j] = product[j * rows + i] = sum;
    }
  }
}

static void Multiply(const float* square, const float* matrix, size_t rows, size_t columns,
                     float* product) {
  memset(product, 0, rows * columns * sizeof(float));
  for (size_t i = 0; i < rows; ++i) {
    for (size_t k = 0; k < rows; ++k) {
      for (size_t j = 0; j < columns; ++j)
        product[i * columns + j] += square[i * rows + k] * matrix[k * columns + j];
    }
  }
}

#endif

// All kernels, with these two passes.
static constexpr CodeKernels With(decltype(EncodeUpdates)* encode, decltype(ApplySteps)* apply) {
  return {encode, apply, Encode, Decode, AddStep, SumOfSquares, Gram, Multiply};
}

}  // namespace weightmesh::client::code_loops
