// Warns if the int8 wire format rounds the weights by more than training changes them between two
// exchanges, so that the rounding drowns the training (rounding_watch.h). It compares the two as
// root mean squares, on a few sampled ranges of the model.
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
// In a warm-up the moves double from one look to the next, and will soon be large enough.
constexpr double kGrowthMax = 1.5;

// Of values that share a range (proto/byte_ranges.h). An error is uniform within a step.
double SquaredRounding(std::span<const float> values) {
  const auto [low, high] = std::minmax_element(values.begin(), values.end());
  const double step = std::exp2(std::ceil(std::log2((double{*high} - *low) / 252)));
  return static_cast<double>(values.size()) * step * step / 12;
}

}  // namespace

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

void RoundingWatch::After(const Weights& weights, uint64_t rounds_mixed) {
  if (rounds_mixed > next_round_) next_round_ *= 2;
  sample_.clear();
  if (rounds_mixed == next_round_) flat_->Sample(weights, ranges_, &sample_);
}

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
  const double move = fragments_ * std::sqrt(moved / size);
  const double rounding = std::sqrt(rounded / size);
  sample_.clear();
  next_round_ *= 2;
  if (move > kGrowthMax * std::exchange(last_move_, move) || !(rounding > move)) return "";
  next_round_ = UINT64_MAX;
  std::array<char, 256> text = {};
  (void)std::snprintf(text.data(), text.size(),
                      "the wire int8 rounds the weights by %.1g, and training moves them by only "
                      "%.1g between two exchanges, so the replicas learn little from each other: "
                      "use the wire mod8, which has the same size",
                      rounding, move);
  return text.data();
}

}  // namespace weightmesh::client
