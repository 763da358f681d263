// Estimates how much of the gradient noise a replica shares with its peers, which is nearly all if
// they train on the same batches (shared_noise.h). The least-squares fit that separates the noise
// from the trend uses modified Gram-Schmidt.
#include "client/src/guards/shared_noise.h"

#include <algorithm>
#include <array>
#include <cmath>

namespace weightmesh::client {
namespace {

// With fewer weights, the fit would explain much of the noise by chance.
constexpr size_t kFittedWeightsMin = 64;
// Below this share of a squared length, a residual is rounding.
constexpr float kResidualShareMin = 1e-4f;
// Between a move and the sum of the last ones.
constexpr float kOnwardCosineMin = 0.15f;
// Large batches follow one smooth path, which more turns predict much better than one. Of noise the
// whole fit leaves at least this share of what the last move leaves.
constexpr float kUnpredictedShareMin = 0.4f;

// The lanes let the compiler use vector instructions.
float InnerProduct(std::span<const float> a, std::span<const float> b) {
  std::array<float, 8> lanes = {};
  size_t i = 0;
  for (; i + lanes.size() <= a.size(); i += lanes.size()) {
    for (size_t k = 0; k < lanes.size(); ++k) lanes[k] += a[i + k] * b[i + k];
  }
  float sum = 0;
  for (; i < a.size(); ++i) sum += a[i] * b[i];
  for (const float lane : lanes) sum += lane;
  return sum;
}

float SquaredLength(std::span<const float> values) { return InnerProduct(values, values); }

void AddMultiple(float factor, std::span<const float> from, std::span<float> to) {
  for (size_t i = 0; i < to.size(); ++i) to[i] += factor * from[i];
}

}  // namespace

std::optional<SharedNoise::Estimate> SharedNoise::See(const SampledTurn& turn, double alpha,
                                                      std::vector<float>* scratch) {
  constexpr size_t kRows = 2 * (kFittedTurns + 1);
  const size_t count = turn.before.size();
  if (count < kFittedWeightsMin) return std::nullopt;
  history_.resize(kRows * count);
  std::shift_right(history_.begin(), history_.end(), static_cast<ptrdiff_t>(2 * count));
  for (size_t i = 0; i < count; ++i) {
    history_[i] = turn.published[i] - turn.before[i];
    history_[count + i] = turn.pulls[i];
  }
  // Without any pull, the segment may not have arrived.
  if (++turns_ <= kFittedTurns || SquaredLength(turn.pulls) == 0) return std::nullopt;

  *scratch = history_;
  const auto row = [&](size_t k) { return std::span(*scratch).subspan(k * count, count); };
  const std::span<float> noise = row(0);
  const std::span<float> path = row(1);
  std::ranges::fill(path, 0.0f);
  for (size_t k = 2; k < kRows; k += 2) AddMultiple(1, row(k), path);
  const float move = SquaredLength(noise);
  const float lengths = std::sqrt(move) * std::sqrt(SquaredLength(path));
  const bool goes_on = InnerProduct(noise, path) > kOnwardCosineMin * lengths;

  float innovation = move;  // what the last move leaves
  for (size_t k = 2; k < kRows; ++k) {
    const float squared = SquaredLength(row(k));
    if (!std::isnormal(squared)) continue;
    for (size_t later = k + 1; later < kRows; ++later) {
      AddMultiple(-InnerProduct(row(k), row(later)) / squared, row(k), row(later));
    }
    AddMultiple(-InnerProduct(row(k), noise) / squared, row(k), noise);
    if (k == 2) innovation = SquaredLength(noise);
  }
  const float left = SquaredLength(noise);
  if (!(left > kUnpredictedShareMin * innovation && left > kResidualShareMin * move))
    return Estimate{};
  const double share = 1 + InnerProduct(noise, turn.pulls) / (alpha * left);
  return std::isfinite(share) ? Estimate{.share = share, .has_noise = true, .goes_on = goes_on}
                              : Estimate{};
}

}  // namespace weightmesh::client
