// Preconditions the outer step of an embedding table or output layer. Its rows get very unequal
// updates, since some tokens are frequent and others rare. So the trained rows are first scaled to
// equal norms, and then orthogonalized as one matrix. Untrained rows are left alone.
#include "client/src/sync/global/optimizer/table_step.h"

#include <cmath>
#include <vector>

#include "client/src/kernels/code_kernels.h"
#include "client/src/sync/global/optimizer/orthogonalize.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

// A row whose update points this closely towards zero has seen only weight decay. Quantization to 2
// bits still leaves such an update a cosine of about 0.9.
constexpr double kDecayCosineMin = 0.7;
// A row whose update is shorter than this share of the usual one holds mostly the quantization
// error of earlier updates, which must not be amplified.
constexpr double kRowRmsMin = 0.1;
// A softmax trains all rows. If many rows are idle, as in a recommender, most of the others have
// seen only one or two examples, and lengthening their steps raises the loss.
constexpr double kTrainedRowsShareMin = 0.9;

bool IsTrainedRow(std::span<const float> update, std::span<const float> weights, double usual) {
  const double rms = Rms(update);
  const double product = MeanProduct(update, weights);
  return rms > kRowRmsMin * usual && -product <= kDecayCosineMin * rms * Rms(weights);
}

void CopyScaled(double factor, std::span<const float> from, float* to) {
  BestCodeKernels().combine(static_cast<float>(factor), from.data(), 0, from.data(), to,
                            from.size());
}

}  // namespace

// Returns each trained row's offset in `update`, or nothing if too few rows were trained.
std::vector<size_t> FindTrainedRows(std::span<const float> update, std::span<const float> weights,
                                    const Piece::Rows& grid) {
  const double usual = Rms(update);
  std::vector<size_t> rows;
  for (size_t at = grid.first; at < grid.first + grid.size(); at += grid.columns) {
    if (IsTrainedRow(update.subspan(at, grid.columns), weights.subspan(at, grid.columns), usual))
      rows.push_back(at);
  }
  if (static_cast<double>(rows.size()) < kTrainedRowsShareMin * grid.count) rows.clear();
  return rows;
}

// `rows` holds offsets into `step`. The norm of those rows as a whole is preserved.
void PreconditionRows(std::span<float> step, std::span<const size_t> rows, size_t width,
                      Scratch* scratch) {
  const double usual = Rms(step);
  if (rows.size() < 2 || !(usual > 0x1p-90 && usual < 0x1p90)) return;
  const std::span<float> matrix = scratch->Take(rows.size() * width);
  double squares = 0;
  for (size_t k = 0; k < rows.size(); ++k) {
    const std::span<const float> row = step.subspan(rows[k], width);
    const double rms = Rms(row);
    squares += rms * rms;
    CopyScaled(1 / std::hypot(rms, kRowRmsMin * usual), row, &matrix[k * width]);
  }
  if (squares == 0) return;
  Orthogonalize(matrix, rows.size(), width, scratch);
  const double factor = std::sqrt(squares / static_cast<double>(rows.size())) / Rms(matrix);
  for (size_t k = 0; k < rows.size(); ++k)
    CopyScaled(factor, matrix.subspan(k * width, width), &step[rows[k]]);
}

}  // namespace weightmesh::client::global
