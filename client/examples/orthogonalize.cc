// The Newton-Schulz iteration of Muon: kellerjordan.github.io/posts/muon
#include "client/examples/orthogonalize.h"

#include <cblas.h>

#include <cmath>
#include <vector>

namespace letter {
namespace {

constexpr int kIterations = 5;
constexpr float kLinear = 3.4445F;
constexpr float kCubic = -4.775F;
constexpr float kQuintic = 2.0315F;

// x becomes (kLinear + kCubic·a + kQuintic·a²)·x, with a = x·xᵀ. A tall matrix is read by columns,
// so that `a` is the smaller square.
void Iterate(blasint rows, blasint columns, std::vector<float>* x) {
  const bool is_tall = rows > columns;
  const CBLAS_ORDER order = is_tall ? CblasColMajor : CblasRowMajor;
  const blasint n = is_tall ? columns : rows;
  const blasint k = is_tall ? rows : columns;
  std::vector<float> square(static_cast<size_t>(n) * static_cast<size_t>(n));
  cblas_sgemm(order, CblasNoTrans, CblasTrans, n, n, k, 1, x->data(), columns, x->data(), columns,
              0, square.data(), n);
  std::vector<float> factor = square;
  cblas_sgemm(order, CblasNoTrans, CblasNoTrans, n, n, n, kQuintic, square.data(), n, square.data(),
              n, kCubic, factor.data(), n);
  const std::vector<float> before = *x;
  cblas_sgemm(order, CblasNoTrans, CblasNoTrans, n, k, n, 1, factor.data(), n, before.data(),
              columns, kLinear, x->data(), columns);
}

}  // namespace

void Orthogonalize(const weightmesh_matrix& matrix) {
  std::vector<float> turned(matrix.rows * matrix.columns);
  const auto count = static_cast<blasint>(turned.size());
  for (size_t i = 0; i < turned.size(); ++i) turned[i] = matrix.weights[i] - matrix.outer[i];
  const float norm = cblas_snrm2(count, turned.data(), 1);
  if (!std::isnormal(norm)) return;
  cblas_sscal(count, 1 / norm, turned.data(), 1);
  for (int k = 0; k < kIterations; ++k) {
    Iterate(static_cast<blasint>(matrix.rows), static_cast<blasint>(matrix.columns), &turned);
  }
  const float scale = norm / cblas_snrm2(count, turned.data(), 1);
  for (size_t i = 0; i < turned.size(); ++i) {
    if (matrix.weights[i] == 0) continue;
    const float momentum = matrix.weights[i] - matrix.outer[i];
    const float change = static_cast<float>(matrix.share) * (scale * turned[i] - momentum);
    matrix.weights[i] += change;
    matrix.outer[i] += change;
  }
}

}  // namespace letter
