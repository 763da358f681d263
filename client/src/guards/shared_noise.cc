// Estimates how much of its gradient noise a replica shares with its peers. That is nearly all of
// it if they train on the same batches, which the user should be warned of.
//
// At each sync, See gets samples of one tensor's *move*, the change by training, and of
// its *pull*, which is alpha times the distance to the peers. The *noise* is what remains of the
// move after a least-squares fit to the moves and pulls of the last syncs, by modified
// Gram-Schmidt.
//
// Noise that the peers lack moves this replica away from them, and the pull then opposes it. So
//
//   share = 1 + <noise, pull> / (alpha · <noise, noise>)
//
// is about 0 for independent noise, and about 1 for shared noise.
#include "client/src/guards/shared_noise.h"

#include <algorithm>
#include <array>
#include <cmath>

namespace weightmesh::client {
namespace {

// With fewer weights, the fit would explain much of the noise by chance.
constexpr size_t kFittedWeightsMin = 64;
// A residual below this share of the move's squared length is only rounding error.
constexpr float kResidualShareMin = 1e-4f;
// A move continues the last ones if its cosine with their sum is above this.
constexpr float kOnwardCosineMin = 0.15f;
// With large batches the weights follow a smooth path, which several syncs predict much better than
// one. Real noise cannot be predicted. So the residual counts as noise only if the whole fit leaves
// at least this share of what a fit to the last move alone leaves.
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

// Adds a sync to the history, and returns the estimate. Returns nothing if there are too few syncs
// or weights. `scratch` only saves allocations.
std::optional<SharedNoise::Estimate> SharedNoise::See(const SampledSync& sync, double alpha,
                                                      std::vector<float>* scratch) {
  constexpr size_t kRows = 2 * (kFittedSyncs + 1);
  const size_t count = sync.before.size();
  if (count < kFittedWeightsMin) return std::nullopt;
  // Rows 0 and 1 are this sync's moves and pulls, rows 2 and 3 the previous sync's, and so on.
  history_.resize(kRows * count);
  std::shift_right(history_.begin(), history_.end(), static_cast<ptrdiff_t>(2 * count));
  for (size_t i = 0; i < count; ++i) {
    history_[i] = sync.published[i] - sync.before[i];
    history_[count + i] = sync.pulls[i];
  }
  ++syncs_;
  // If there is no pull at all, the peer's values may not have arrived.
  if (syncs_ <= kFittedSyncs || SquaredLength(sync.pulls) == 0) return std::nullopt;

  *scratch = history_;
  const auto row = [&](size_t k) { return std::span(*scratch).subspan(k * count, count); };
  const std::span<float> noise = row(0);  // begins as the move, and ends as the residual
  const std::span<float> path = row(1);   // reuses that row for the sum of the earlier moves
  std::ranges::fill(path, 0.0f);
  for (size_t k = 2; k < kRows; k += 2) AddMultiple(1, row(k), path);
  const float move_squared = SquaredLength(noise);
  const float lengths = std::sqrt(move_squared) * std::sqrt(SquaredLength(path));
  const bool keeps_direction = InnerProduct(noise, path) > kOnwardCosineMin * lengths;

  // Projects each earlier row out of the later ones and out of the move.
  float residual_after_last_move = move_squared;
  for (size_t k = 2; k < kRows; ++k) {
    const float squared = SquaredLength(row(k));
    if (!std::isnormal(squared)) continue;
    for (size_t later = k + 1; later < kRows; ++later) {
      AddMultiple(-InnerProduct(row(k), row(later)) / squared, row(k), row(later));
    }
    AddMultiple(-InnerProduct(row(k), noise) / squared, row(k), noise);
    if (k == 2) residual_after_last_move = SquaredLength(noise);
  }
  const float residual = SquaredLength(noise);
  const bool has_noise = residual > kUnpredictedShareMin * residual_after_last_move &&
                         residual > kResidualShareMin * move_squared;
  if (!has_noise) return Estimate{};
  const double share = 1 + InnerProduct(noise, sync.pulls) / (alpha * residual);
  return std::isfinite(share)
             ? Estimate{.share = share, .has_noise = true, .keeps_direction = keeps_direction}
             : Estimate{};
}

}  // namespace weightmesh::client
