// The votes of the tensors, and the verdict of the looks.
#include "client/src/weights/same_data_watch.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

namespace weightmesh::client {
namespace {

constexpr uint32_t kVoteMovesMin = 32;
constexpr uint32_t kLookMovesMin = 256;
constexpr uint32_t kLooksMax = 64;
constexpr uint32_t kTurnsMax = 512;
constexpr double kNewsShareMin = 1e-4;  // of a move; for steps that never change

// Different batches give ratios near 1; large ones give 0.1 in the first look. Rounding gives 1e-6
// in float32. With half precision and a coarse wire it reaches this limit after about four looks.
constexpr double kNearRatio = 0.06;
constexpr uint32_t kNearLooksMin = 3;
// Without lockstep, the first look decides alone if it is below this.
constexpr double kEqualRatio = 1e-3;

// About the step in which a wire other than bf16 rounds these weights. 0: it does not round.
float WireStep(WireFormat wire, const SampledTurn& turn) {
  if (wire == WireFormat::kInt8) {
    const auto [low, high] = std::minmax_element(turn.before.begin(), turn.before.end());
    return std::exp2(std::ceil(std::log2((*high - *low) / 126)));
  }
  float largest = 0;
  for (size_t i = 0; IsModulo(wire) && i < turn.before.size(); ++i) {
    largest = std::max(largest, std::abs(turn.published[i] - turn.before[i]));
  }
  return largest / (wire == WireFormat::kMod4 ? 2 : 8);
}

// The multiple of the last moves that is nearest to those of this turn.
float RepeatedShare(std::span<const float> last_moves, const SampledTurn& turn) {
  double product = 0;
  double squared = 0;
  for (size_t i = 0; i < last_moves.size(); ++i) {
    product += double{last_moves[i]} * (turn.published[i] - turn.before[i]);
    squared += double{last_moves[i]} * last_moves[i];
  }
  return squared > 0 ? static_cast<float>(product / squared) : 0;
}

// Whether the wire would show a difference between the two values.
bool Shows(WireFormat wire, float step, float from, float to) {
  const auto bf16 = [](float value) { return (std::bit_cast<uint32_t>(value) + 0x8000) >> 16; };
  if (wire == WireFormat::kBf16) return bf16(from) != bf16(to);
  return step == 0 || std::round(from / step) != std::round(to / step);
}

}  // namespace

bool SameDataWatch::is_watching() const {
  return near_looks_ < kNearLooksMin && looks_ < kLooksMax &&
         rounds_ < kTurnsMax * terms_.fragments;
}

void SameDataWatch::See(size_t number, const SampledTurn& turn) {
  if (turn.before.empty()) return;
  samples_.resize(std::max(samples_.size(), number + 1));
  auto& [first, last_moves, sums] = samples_[number];
  if (first.empty()) first.assign(turn.before.begin(), turn.before.end());
  last_moves.resize(first.size());
  const float step = WireStep(terms_.wire, turn);
  const float repeated = RepeatedShare(last_moves, turn);
  for (size_t i = 0; i < first.size(); ++i) {
    const float now = turn.published[i];
    const float move = now - turn.before[i];
    const float news = move - repeated * std::exchange(last_moves[i], move);
    sums.distance += std::abs(turn.pulls[i]) / terms_.alpha;
    sums.move += std::abs(move);
    sums.news += std::abs(news);
    sums.size += std::abs(now);
    if (move == 0 || !Shows(terms_.wire, step, now - news, now)) continue;
    ++sums.moved;
    sums.growing += std::abs(now) > std::abs(first[i]) ? 1 : 0;
  }
  if (sums.moved >= kVoteMovesMin) Vote(std::exchange(sums, {}));
}

// Weight decay and a loaded checkpoint move all replicas alike, whatever their data are.
void SameDataWatch::Vote(const Sums& sums) {
  const bool only_decays = sums.growing < sums.moved / 4;
  const bool has_jumped = sums.move > sums.size / 2;
  const double ratio = sums.distance / (sums.news + kNewsShareMin * sums.move);
  if (only_decays || has_jumped || !std::isfinite(ratio)) return;
  ratios_.push_back(ratio);
  moved_ += sums.moved;
}

bool SameDataWatch::EndRound() {
  if (!is_watching() || ++rounds_ % terms_.fragments != 0 || moved_ < kLookMovesMin) return false;
  // More than two thirds of the votes are at most this ratio.
  std::sort(ratios_.begin(), ratios_.end());
  const double ratio = ratios_[2 * ratios_.size() / 3];
  ratios_.clear();
  moved_ = 0;
  near_looks_ = ratio < kNearRatio ? near_looks_ + 1 : 0;
  if (++looks_ == 1 && !terms_.is_lockstep && ratio < kEqualRatio) near_looks_ = kNearLooksMin;
  return near_looks_ >= kNearLooksMin;
}

}  // namespace weightmesh::client
