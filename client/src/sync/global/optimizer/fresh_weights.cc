// Detects whether a model's weights are freshly initialized or pretrained. A replica calls this
// when it starts a run, because the optimizer that combines the replicas' updates treats training
// from scratch and fine-tuning differently.
//
// Training correlates the rows of a matrix, whereas an initializer does not. So this file scores
// the correlation in a sample of *tiles*, which are the rectangular blocks into which the Layout
// cuts matrices. (A Piece is such a block, or a range of another tensor.) The weights are fresh if
// nearly all scores look random.
#include "client/src/sync/global/optimizer/fresh_weights.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <optional>
#include <set>
#include <vector>

namespace weightmesh::client::global {
namespace {

// Scoring one tile takes some milliseconds. The mean score of this many random tiles is within 0.5
// of zero.
constexpr uint64_t kSampledTiles = 48;
// Random tiles stay below this score. The median of a pretrained model is between 30 and 120.
constexpr double kTrainedScore = 6;
// If a larger share of the tiles looks trained, the model has a pretrained part, and is not fresh.
constexpr double kTrainedShareMax = 0.1;
// In a very wide model, each tile shows too little correlation to exceed kTrainedScore. So the mean
// score must also be within this many standard errors of zero.
constexpr double kMeanDeviationsMax = 4;

// Returns how much more the rows are correlated than random ones would be, roughly in standard
// deviations. If there are fewer columns than rows, it compares the columns. Returns nothing for a
// constant matrix.
std::optional<double> ScoreCorrelation(std::span<const float> matrix, size_t columns) {
  const size_t rows = matrix.size() / columns;
  const size_t length = std::max(rows, columns);
  const double mean =
      std::reduce(matrix.begin(), matrix.end(), 0.0) / static_cast<double>(matrix.size());
  std::vector<std::vector<double>> units;  // the rows so far, centered and normalized
  double squared_cosines = 0;
  for (size_t k = 0; k < std::min(rows, columns); ++k) {
    std::vector<double> unit(length);
    for (size_t i = 0; i < length; ++i)
      unit[i] = matrix[rows <= columns ? k * columns + i : i * columns + k];
    if (std::ranges::min(unit) == std::ranges::max(unit)) continue;  // such as a padding token
    const auto dot = [&](const std::vector<double>& other) {
      return std::transform_reduce(unit.begin(), unit.end(), other.begin(), 0.0);
    };
    for (double& value : unit) value -= mean;
    const double norm = std::sqrt(dot(unit));
    for (double& value : unit) value /= norm;
    for (const std::vector<double>& other : units) squared_cosines += std::pow(dot(other), 2);
    units.push_back(std::move(unit));
  }
  const auto count = static_cast<double>(units.size());
  if (count < 2 || !std::isfinite(squared_cosines)) return std::nullopt;
  // Two random vectors have a mean squared cosine of 1 / length. With count·(count - 1) / 2 pairs,
  // a random matrix therefore scores about 0.
  return squared_cosines * static_cast<double>(length) / (count - 1) - count / 2;
}

// Scores kSampledTiles tiles that are evenly spaced among the weights. A small model has fewer
// tiles, so one may count several times.
std::vector<std::optional<double>> ScoreSample(const Layout& layout,
                                               std::span<const float> values) {
  const std::span<const Layout::PieceRef> places = layout.PiecesIn(0, layout.parameters);
  uint64_t total = 0;
  for (const Layout::PieceRef place : places) total += layout.PieceAt(place).Grid().size();
  std::vector<std::optional<double>> scores;
  uint64_t weights_passed = 0;
  for (const Layout::PieceRef place : places) {
    const Piece& piece = layout.PieceAt(place);
    const Piece::Rows grid = piece.Grid();
    if (grid.size() == 0) continue;
    weights_passed += grid.size();
    const size_t scores_due = (kSampledTiles * weights_passed + total / 2) / total;
    if (scores_due == scores.size()) continue;
    const uint64_t first = layout.segments[place.segment].first + piece.first + grid.first;
    scores.resize(scores_due, ScoreCorrelation(values.subspan(first, grid.size()), grid.columns));
  }
  return scores;
}

}  // namespace

bool AreWeightsFresh(const Layout& layout, std::span<const float> values) {
  uint64_t fresh = 0;
  double trained = 0;
  std::set<double> distinct;  // layers may be copies of one another
  for (const std::optional<double> score : ScoreSample(layout, values)) {
    if (!score.has_value()) continue;
    if (*score > kTrainedScore) {
      ++trained;
    } else {
      ++fresh;
      distinct.insert(*score);
    }
  }
  // Constant tiles have no score, and so do not count as fresh. That is intended, because half of a
  // fine-tuning adapter begins as zeros.
  const bool are_most_fresh = 2 * fresh > kSampledTiles;
  const bool are_few_trained = trained <= kTrainedShareMax * kSampledTiles;
  const bool is_mean_random = std::reduce(distinct.begin(), distinct.end()) <=
                              kMeanDeviationsMax * std::sqrt(distinct.size());
  return are_most_fresh && are_few_trained && is_mean_random;
}

}  // namespace weightmesh::client::global
