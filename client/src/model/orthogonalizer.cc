// Which tensors are matrices, and the share of each turn.
#include "client/src/model/orthogonalizer.h"

#include <algorithm>
#include <utility>

namespace weightmesh::client {
namespace {

// A longer matrix is an embedding, an output layer or an adapter of low rank.
constexpr uint64_t kAspectMax = 16;
constexpr uint64_t kExtentMin = 8;
// A turn makes up for those that were left out, but only for so many exchanges.
constexpr double kOwedExchangesMax = 3;
constexpr double kShareMax = 1;

// A turn knows no limits.
double ShareOf(const OuterStep& step) {
  return HasLimits(step) || step.lead <= 0 ? 0 : step.lead / (1.0 + step.lead - step.rate);
}

}  // namespace

Orthogonalizer::Orthogonalizer(const AttachPlan& plan, const FlatWeights* flat)
    : flat_(flat), matrices_(plan.tensor_parameters.size()) {
  uint64_t first = 0;
  Matrix* last = nullptr;
  for (uint32_t k = 0; k < matrices_.size(); ++k) {
    const attach::Tensor& tensor = plan.request.tensors[k];
    const uint64_t parameters = plan.tensor_parameters[k];
    Matrix& matrix = matrices_[k];
    matrix.first = std::exchange(first, first + parameters);
    if (parameters == 0 || tensor.shape.empty() || tensor.kind == attach::TensorKind::kStatistic) {
      continue;
    }
    const uint64_t rows = tensor.shape[0];
    const uint64_t columns = parameters / rows;
    const auto [shorter, longer] = std::minmax(rows, columns);
    if (shorter < kExtentMin || longer > kAspectMax * shorter) continue;
    matrix.rows = rows;
    matrix.columns = columns;
    (last != nullptr ? last->next : due_) = k;
    matrix.next = due_;
    last = &matrix;
  }
}

void Orthogonalizer::AddStep(const StreamPart& part, const OuterStep& step) {
  double& share = matrices_[part.tensor].share;
  share = part.offset == 0 ? ShareOf(step) : std::min(share, ShareOf(step));
}

std::vector<uint32_t> Orthogonalizer::TakeDue(std::span<const StreamPart> parts, bool has_time) {
  std::vector<uint32_t> due;
  for (const StreamPart& part : parts) {
    Matrix& matrix = matrices_[part.tensor];
    if (part.offset + part.parameters != matrix.rows * matrix.columns) continue;
    const double share = std::exchange(matrix.share, 0);
    matrix.owed = std::min({matrix.owed + share, kOwedExchangesMax * share, kShareMax});
    if (part.tensor != due_ || !has_time) continue;
    due_ = matrix.next;
    if (matrix.owed > 0) due.push_back(part.tensor);
  }
  return due;
}

void Orthogonalizer::Turn(uint32_t tensor, const Weights& weights, float* outer) {
  Matrix& matrix = matrices_[tensor];
  flat_->Touch({matrix.first, matrix.rows * matrix.columns}, /*writes=*/true);
  auto told = WEIGHTMESH_INIT(weightmesh_matrix);
  told.tensor = tensor;
  told.rows = matrix.rows;
  told.columns = matrix.columns;
  told.weights = weights.data[tensor];
  told.outer = outer + matrix.first;
  told.share = std::exchange(matrix.owed, 0);
  weights.orthogonalize(&told, weights.context);
}

}  // namespace weightmesh::client
