// Detects whether a model's weights are freshly initialized or pretrained, because the outer
// optimizer treats the two differently.
//
// Training correlates the rows of a matrix, whereas an initializer does not. So this file scores
// the correlation in a sample of matrix tiles. The weights are fresh if nearly all scores look
// random.
#include "client/src/global/fresh_weights.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <optional>
#include <set>
#include <vector>

namespace weightmesh::client::global {
namespace {

// Each takes some milliseconds. The mean score of so many random tiles is within 0.5 of zero.
constexpr uint64_t kSampledTiles = 48;
// Random tiles stay below this score. The median of a pretrained model is between 30 and 120.
constexpr double kTrainedScore = 6;
// With more trained tiles the model has a pretrained part that is worth protecting.
constexpr double kTrainedShareMax = 0.1;
// The tiles of a very wide model show little of its correlation, so that only their mean tells.
constexpr double kMeanDeviationsMax = 4;

// The excess correlation of the rows, or of the columns if there are fewer of those, in about its
// standard deviations. Nothing for a constant matrix.
std::optional<double> ScoreCorrelation(std::span<const float> matrix, size_t columns) {
  const size_t rows = matrix.size() / columns;
  const size_t length = std::max(rows, columns);
  const double mean =
      std::reduce(matrix.begin(), matrix.end(), 0.0) / static_cast<double>(matrix.size());
  std::vector<std::vector<double>> units;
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
  return squared_cosines * static_cast<double>(length) / (count - 1) - count / 2;
}

// Evenly spaced among the weights, so a tile of a small model may count several times.
std::vector<std::optional<double>> ScoreSample(const Layout& layout,
                                               std::span<const float> values) {
  const std::span<const Layout::PieceRef> places = layout.PiecesIn(0, layout.parameters);
  uint64_t total = 0;
  for (const Layout::PieceRef place : places) total += layout.PieceAt(place).Grid().size();
  std::vector<std::optional<double>> scores;
  uint64_t passed = 0;
  for (const Layout::PieceRef place : places) {
    const Piece& piece = layout.PieceAt(place);
    const Piece::Rows grid = piece.Grid();
    if (grid.size() == 0) continue;
    passed += grid.size();
    const size_t due = (kSampledTiles * passed + total / 2) / total;
    if (due == scores.size()) continue;
    const uint64_t first = layout.segments[place.segment].first + piece.first + grid.first;
    scores.resize(due, ScoreCorrelation(values.subspan(first, grid.size()), grid.columns));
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
  // Zeros count against it, because half of an adapter begins as zeros.
  return 2 * fresh > kSampledTiles && trained <= kTrainedShareMax * kSampledTiles &&
         std::reduce(distinct.begin(), distinct.end()) <=
             kMeanDeviationsMax * std::sqrt(distinct.size());
}

}  // namespace weightmesh::client::global
