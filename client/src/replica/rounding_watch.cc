// Warns if the int8 format, in which weights can be sent, rounds them by more than training changes
// them between two syncs. The rounding then drowns the training.
//
// After the sync rounds 2, 4, 8 and so on, After samples a few ranges of the model. Before, at the
// library's next access, samples them again, so the difference is only the trainer's. It compares
// that move with the expected rounding error, both as root mean squares.
#include "client/src/replica/rounding_watch.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdio>
#include <span>
#include <utility>

namespace weightmesh::client {
namespace {

// How many ranges of the model are sampled. Each costs a copy from the GPU.
constexpr uint32_t kRanges = 8;
// During a learning-rate warm-up the moves double from one check to the next, and will soon be
// large enough. So there is no warning while they grow by more than this.
constexpr double kGrowthMax = 1.5;

// The expected sum of squared int8 errors of values that share one scale. The step is the power of
// two that covers their range with 252 levels, and an error is uniform within a step.
double SquaredRounding(std::span<const float> values) {
  const auto [low, high] = std::minmax_element(values.begin(), values.end());
  const double step = std::exp2(std::ceil(std::log2((double{*high} - *low) / 252)));
  return static_cast<double>(values.size()) * step * step / 12;
}

}  // namespace

// Picks evenly spaced ranges, each within one trained tensor and no longer than an int8 scale
// covers.
RoundingWatch::RoundingWatch(const FlatWeights* flat, uint32_t fragments)
    : flat_(flat), fragments_(fragments), next_round_(2) {
  for (uint32_t k = 0; k < kRanges; ++k) {
    const ParameterRange part = flat->Part(k, kRanges);
    if (part.count == 0) continue;
    ParameterRange range = flat->RestOfWeight(part.first);
    range.count = std::min<uint64_t>({range.count, part.count, kInt8RangeParameters});
    if (range.count > 0) ranges_.push_back(range);
  }
}

// Begins a check if the number of rounds so far is the next power of two.
void RoundingWatch::After(const Weights& weights, uint64_t rounds_mixed) {
  if (rounds_mixed > next_round_) next_round_ *= 2;
  sample_.clear();
  if (rounds_mixed == next_round_) flat_->Sample(weights, ranges_, &sample_);
}

// Completes a check that After has begun. Returns the warning, or "".
std::string RoundingWatch::Before(const Weights& weights) {
  if (sample_.empty()) return "";
  std::vector<float> now;
  flat_->Sample(weights, ranges_, &now);
  double moved = 0;
  double rounded = 0;
  size_t first = 0;
  for (const ParameterRange& range : ranges_) {
    rounded += SquaredRounding(std::span(now).subspan(first, range.count));
    first += range.count;
  }
  for (size_t i = 0; i < now.size(); ++i) moved += std::pow(double{now[i]} - sample_[i], 2);
  if (!(moved > 0)) return "";
  const auto size = static_cast<double>(now.size());
  // The samples span one round, and a weight is synced once in `fragments_` rounds.
  const double move = fragments_ * std::sqrt(moved / size);
  const double rounding = std::sqrt(rounded / size);
  sample_.clear();
  next_round_ *= 2;
  const bool is_growing = move > kGrowthMax * last_move_;
  last_move_ = move;
  if (is_growing || !(rounding > move)) return "";
  next_round_ = UINT64_MAX;  // warn only once
  std::array<char, 256> text = {};
  (void)std::snprintf(text.data(), text.size(),
                      "the wire int8 rounds the weights by %.1g, and training moves them by only "
                      "%.1g between two exchanges, so the replicas learn little from each other: "
                      "use the wire mod8, which has the same size",
                      rounding, move);
  return text.data();
}

}  // namespace weightmesh::client
