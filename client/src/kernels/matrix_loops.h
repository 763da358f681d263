// The matrix arithmetic with which the outer optimizer orthogonalizes an update, much as Muon does.
// It is compiled for the instruction set of the including file. For a matrix M of at most 65,536
// values, FilterSpectrum computes
//
//   M += gain · (I + damping · G / ‖G‖)⁻¹ · M,   with the Gram matrix G = M·Mᵀ
//
// which amplifies the small singular values more than the large ones. It forms G over the shorter
// side of M, factors the bracket as Uᵀ·U by Cholesky's method, and solves with Uᵀ and then U.
//
// All these steps are sums of the same form, so they share one register-blocked kernel,
// SubtractProducts. The matrix fits into the L2 cache, so it is packed only once. A BLAS library
// would pack it for each step, and would be one more dependency.
//
// FilterSpectrum is the only entry point. Its argument, a Spectrum, has M (`matrix`, row-major),
// `damping`, `gain`, and the scratch memory `room`, which allows for kPadding extra rows and
// columns.
#pragma once

#if defined(__FMA__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#include <cmath>
#include <cstring>

#include "client/src/kernels/code_kernels.h"

namespace weightmesh::client::matrix_loops {
// The types differ between the targets, so the linker must not merge their functions.
namespace {  // NOLINT(google-build-namespaces)

#if defined(__AVX512F__)
constexpr size_t kLanes = 16;
#elif defined(__AVX2__)
constexpr size_t kLanes = 8;
#else
constexpr size_t kLanes = 4;
#endif
using Vector [[gnu::vector_size(kLanes * sizeof(float))]] = float;

// A *panel* is a strip of kColumns columns of a matrix, stored row after row. A *block* is kRows
// rows of a panel, which the kernel keeps in registers.
constexpr size_t kColumns = 2 * kLanes;
constexpr size_t kRows = kLanes == 16 ? 8 : 4;
static_assert(kColumns <= Spectrum::kPadding);

// sum - factor·values
inline Vector SubtractProduct(Vector sum, float factor, Vector values) {
#if defined(__AVX512F__)
  return _mm512_fnmadd_ps(_mm512_set1_ps(factor), values, sum);
#elif defined(__AVX2__) && defined(__FMA__)
  return _mm256_fnmadd_ps(_mm256_set1_ps(factor), values, sum);
#elif defined(__aarch64__)
  return vfmsq_n_f32(sum, values, factor);
#else
  return sum - factor * values;
#endif
}

// One row of a panel.
struct Row {
  static Row At(const float* from) {
    Row row;
    memcpy(&row.left, from, sizeof(Vector));
    memcpy(&row.right, from + kLanes, sizeof(Vector));
    return row;
  }
  void Store(float* to) const {
    memcpy(to, &left, sizeof(Vector));
    memcpy(to + kLanes, &right, sizeof(Vector));
  }
  void Subtract(float factor, const Row& other) {
    left = SubtractProduct(left, factor, other.left);
    right = SubtractProduct(right, factor, other.right);
  }
  void Scale(float factor) {
    left *= factor;
    right *= factor;
  }

  Vector left = {};
  Vector right = {};
};

// A matrix as its panels, one after another.
struct Panels {
  float* At(size_t row, size_t column) const {
    return values + (column / kColumns * rows + row) * kColumns + column % kColumns;
  }

  float* values;
  size_t rows;
};

// block[r] -= Σ factors(k, r) · row k of `panel`, for k below `count`. The factors are in a panel,
// too, and kIsTransposed swaps their indices.
template <bool kIsTransposed>
inline void SubtractProducts(const float* factors, const float* panel, size_t count, Row* block) {
  for (size_t k = 0; k < count; ++k) {
    const Row row = Row::At(panel + k * kColumns);
#pragma GCC unroll 8
    for (size_t r = 0; r < kRows; ++r)
      block[r].Subtract(factors[kIsTransposed ? r * kColumns + k : k * kColumns + r], row);
  }
}

// Calls visit(index in the panel, value in M) for the panel that begins at column `first` of M, or
// of its transpose.
template <typename Visit>
inline void ForPanel(const Spectrum& spectrum, bool is_transposed, size_t first,
                     const Visit& visit) {
  const size_t width =
      update_code::Least(kColumns, (is_transposed ? spectrum.rows : spectrum.columns) - first);
  for (size_t j = 0; is_transposed && j < width; ++j) {
    float* const row = spectrum.matrix + (first + j) * spectrum.columns;
    for (size_t i = 0; i < spectrum.columns; ++i) visit(i * kColumns + j, row[i]);
  }
  for (size_t i = 0; !is_transposed && i < spectrum.rows; ++i) {
    float* const row = spectrum.matrix + i * spectrum.columns + first;
    for (size_t j = 0; j < width; ++j) visit(i * kColumns + j, row[j]);
  }
}

// Copies that panel out of M, padded with zeros to `rows` rows.
inline void Pack(const Spectrum& spectrum, bool is_transposed, size_t first, size_t rows,
                 float* panel) {
  memset(panel, 0, rows * kColumns * sizeof(float));
  ForPanel(spectrum, is_transposed, first,
           [panel](size_t place, float value) { panel[place] = value; });
}

// The rows that the upper triangle of a square matrix has in the panel of column `first`.
inline size_t UpperRows(const Panels& square, size_t first) {
  return update_code::Least(first + kColumns, square.rows);
}

// Writes the upper triangle of -tallᵀ·tall into `square`, and returns the Frobenius norm of the
// whole product. The sign is negative because the kernel subtracts.
inline float NegatedGram(const Panels& tall, const Panels& square) {
  Vector squares = {};
  for (size_t j = 0; j < square.rows; j += kColumns) {
    for (size_t i = 0; i < UpperRows(square, j); i += kRows) {
      Row block[kRows];
      SubtractProducts</*kIsTransposed=*/false>(tall.At(0, i), tall.At(0, j), tall.rows, block);
#pragma GCC unroll 8
      for (size_t r = 0; r < kRows; ++r) {
        block[r].Store(square.At(i + r, j));
        // A block above the diagonal also stands for its mirror image.
        squares += (i < j ? 2.0F : 1.0F) *
                   (block[r].left * block[r].left + block[r].right * block[r].right);
      }
    }
  }
  float sum = 0;
  for (size_t k = 0; k < kLanes; ++k) sum += squares[k];
  return sqrtf(sum);
}

// Replaces the first `rows` of `panel` with U⁻ᵀ·panel. `inverses` holds the reciprocals of U's
// diagonal, of which the first `known` are known. Cholesky's method is this same loop, run on the
// panels of the square matrix itself. It then finds the remaining `inverses` on the way.
inline void SolveForward(const Panels& upper, float* inverses, size_t known, size_t rows,
                         float* panel) {
  for (size_t i = 0; i < rows; i += kRows) {
    Row block[kRows];
#pragma GCC unroll 8
    for (size_t r = 0; r < kRows; ++r) block[r] = Row::At(panel + (i + r) * kColumns);
    SubtractProducts</*kIsTransposed=*/false>(upper.At(0, i), panel, i, block);
    const float* const corner = upper.At(i, i);
#pragma GCC unroll 8
    for (size_t r = 0; r < kRows; ++r) {
#pragma GCC unroll 8
      for (size_t k = 0; k < r; ++k) block[r].Subtract(corner[k * kColumns + r], block[k]);
      // This is a diagonal block of the factorization. `corner` then lies in `panel` itself, so
      // storing the row yields the pivot.
      if (i >= known) {
        block[r].Store(panel + (i + r) * kColumns);
        inverses[i + r] = 1 / sqrtf(corner[r * kColumns + r]);
      }
      block[r].Scale(inverses[i + r]);
      block[r].Store(panel + (i + r) * kColumns);
    }
  }
}

// Replaces `panel` by U⁻¹·panel.
inline void SolveBackward(const Panels& upper, const float* inverses, float* panel) {
  for (size_t end = upper.rows; end > 0; end -= kRows) {
    const size_t i = end - kRows;
    Row block[kRows];
#pragma GCC unroll 8
    for (size_t r = 0; r < kRows; ++r) block[r] = Row::At(panel + (i + r) * kColumns);
    // Subtracts the rows below, which are solved. U's columns are visited one panel at a time.
    for (size_t k = end, count = 0; k < upper.rows; k += count) {
      count = update_code::Least(kColumns - k % kColumns, upper.rows - k);
      SubtractProducts</*kIsTransposed=*/true>(upper.At(i, k), panel + k * kColumns, count, block);
    }
    const float* const corner = upper.At(i, i);
#pragma GCC unroll 8
    for (size_t done = 0; done < kRows; ++done) {
      const size_t r = kRows - 1 - done;
#pragma GCC unroll 8
      for (size_t k = kRows - 1; k > r; --k) block[r].Subtract(corner[r * kColumns + k], block[k]);
      block[r].Scale(inverses[i + r]);
      block[r].Store(panel + (i + r) * kColumns);
    }
  }
}

// The formula at the top of this file. `tall` is M or its transpose, whichever has more rows.
[[gnu::flatten]] inline void FilterSpectrum(const Spectrum& spectrum) {
  const bool is_tall = spectrum.rows > spectrum.columns;
  const size_t longer = is_tall ? spectrum.rows : spectrum.columns;
  const size_t shorter = ((is_tall ? spectrum.columns : spectrum.rows) + kRows - 1) / kRows * kRows;
  const size_t padded = (shorter + kColumns - 1) / kColumns * kColumns;
  // The scratch memory holds, in this order: the reciprocals of U's diagonal, one panel of M, the
  // square matrix, and the packed copy of M.
  float* const inverses = spectrum.room;
  float* const panel = inverses + padded;
  const Panels square = {panel + shorter * kColumns, shorter};
  const Panels tall = {square.values + shorter * padded, longer};

  // Forms the Gram matrix.
  for (size_t j = 0; j < shorter; j += kColumns) Pack(spectrum, !is_tall, j, longer, tall.At(0, j));
  const float scale = -spectrum.damping / NegatedGram(tall, square);
  // Turns it into I + damping · G / ‖G‖ and factors that, panel by panel.
  for (size_t j = 0; j < shorter; j += kColumns) {
    const size_t rows = UpperRows(square, j);
    float* const values = square.At(0, j);
    for (size_t k = 0; k < rows * kColumns; ++k) values[k] *= scale;
    for (size_t i = j; i < rows; ++i) *square.At(i, i) += 1;
    SolveForward(square, inverses, /*known=*/j, rows, values);
  }
  // Solves for each panel of M, and adds the result to M.
  for (size_t j = 0; j < longer; j += kColumns) {
    Pack(spectrum, is_tall, j, shorter, panel);
    SolveForward(square, inverses, /*known=*/shorter, /*rows=*/shorter, panel);
    SolveBackward(square, inverses, panel);
    ForPanel(spectrum, is_tall, j, [panel, gain = spectrum.gain](size_t place, float& value) {
      value += gain * panel[place];
    });
  }
}

}  // namespace
}  // namespace weightmesh::client::matrix_loops
