// The Newton-Schulz iteration of Muon: kellerjordan.github.io/posts/muon
#include "client/src/global/orthogonalize.h"

#include <cmath>
#include <vector>

#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

constexpr int kIterations = 5;
constexpr float kLinear = 3.4445F;
constexpr float kCubic = -4.775F;
constexpr float kQuintic = 2.0315F;

void Transpose(std::span<const float> from, size_t rows, std::span<float> to) {
  const size_t columns = from.size() / rows;
  for (size_t i = 0; i < rows; ++i) {
    for (size_t j = 0; j < columns; ++j) to[j * rows + i] = from[i * columns + j];
  }
}

}  // namespace

double Length(std::span<const float> values) {
  return std::sqrt(BestCodeKernels().sum_of_squares(values.data(), values.size()) /
                   static_cast<double>(values.size()));
}

void Orthogonalize(std::span<float> matrix, size_t rows, size_t columns) {
  const double length = Length(matrix);
  if (!(length > 0x1p-100 && length < 0x1p100)) return;
  const size_t shorter = std::min(rows, columns);
  const size_t longer = std::max(rows, columns);
  std::vector<float> wide(matrix.begin(), matrix.end());
  if (rows > columns) Transpose(matrix, rows, wide);
  // The products of tiny values would be subnormal, which many processors are slow at.
  auto scale = static_cast<float>(1 / length / std::sqrt(matrix.size()));
  for (float& value : wide) value = std::abs(value * scale) > 0x1p-40F ? value * scale : 0;
  std::vector<float> next(wide.size());
  std::vector<float> square(shorter * shorter);
  std::vector<float> factor(square.size());
  const CodeKernels& kernels = BestCodeKernels();
  for (int k = 0; k < kIterations; ++k) {
    kernels.gram(wide.data(), shorter, longer, square.data());
    kernels.gram(square.data(), shorter, shorter, factor.data());
    for (size_t i = 0; i < factor.size(); ++i)
      factor[i] = kCubic * square[i] + kQuintic * factor[i];
    for (size_t i = 0; i < shorter; ++i) factor[i * shorter + i] += kLinear;
    kernels.multiply(factor.data(), wide.data(), shorter, longer, next.data());
    wide.swap(next);
  }
  scale = static_cast<float>(length / Length(wide));
  for (float& value : wide) value *= scale;
  Transpose(wide, rows > columns ? columns : 1, matrix);
}

}  // namespace weightmesh::client::global
