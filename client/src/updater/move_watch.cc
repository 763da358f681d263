// The limits of a usual move, and the signs of a clamp.
#include "client/src/updater/move_watch.h"

namespace weightmesh::client::global {
namespace {

constexpr double kUnusualFactor = 3;
constexpr double kUnusualSingleFactor = 6;
constexpr double kLargeFactor = 4;
constexpr double kFarFactor = 100;
// A usual size loses a tenth in so many steps. A move below the share is only a rounding error.
constexpr double kFadingSteps = 30;
constexpr double kIdleShare = 0.01;
constexpr double kTypicalRate = 0.125;
// In a piece of fewer values a clamp may show in one block only.
constexpr uint32_t kFewValues = 4 * update_code::kBlock;

double LengthOf(const MoveWatch::Move& move) {
  return std::sqrt(double{move.measure.squared} / move.size);
}

}  // namespace

void MoveWatch::Usual::Learn(double found, const Span& span) {
  if (!(found > kIdleShare * size) || !std::isfinite(found)) return;
  if (seen >= kSeenMin) found = std::min(found, kLargeFactor * For(span));
  const double kept = std::pow(0.9, std::min(span.steps / kFadingSteps, 1.0));
  size = std::max(kept * size, found);
  size_a_step = std::max(kept * size_a_step, found / span.steps);
  size_a_rate = std::max(kept * size_a_rate, span.rates > 0 ? found / span.rates : 0);
  seen = std::min(seen + 1, kSeenMin);
}

MoveWatch::Usual MoveWatch::Usual::operator+(const Usual& other) const {
  return {std::max(size, other.size), std::max(size_a_step, other.size_a_step),
          std::max(size_a_rate, other.size_a_rate), std::max(seen, other.seen)};
}

// No optimizer takes different weights to the very same extreme.
std::pair<float, float> MoveWatch::FindBounds(const Move& move) const {
  const update_code::Measure& now = move.measure;
  const update_code::Measure& last = pieces_[move.piece].last;
  const bool is_small = move.size < kFewValues;
  const auto bound = [&](int32_t extreme, int32_t before, uint32_t blocks, float none) {
    // Weights that began equal, as biases do, share an extreme until all of them have moved.
    const bool is_clamp =
        (blocks > 1 || is_small) && extreme == before && now.low < now.high && now.squared > 0;
    return is_clamp ? FromOrderedBits(extreme) : none;
  };
  return {bound(now.low, last.low, now.blocks_at_low, -INFINITY),
          bound(now.high, last.high, now.blocks_at_high, INFINITY)};
}

MoveWatch::Verdict MoveWatch::Judge(const Move& move) const {
  const History& history = pieces_[move.piece];
  const update_code::Measure& now = move.measure;
  const double length = LengthOf(move);
  const bool is_cut = now.low >= history.last.low && now.high <= history.last.high;
  if (widest_.IsPassed(kFarFactor, length, move.span) &&
      widest_ever_.IsPassed(kLargeFactor, length, {move.span.steps}) && !is_cut)
    return Verdict::kFar;
  if (widest_.IsPassed(kLargeFactor, length, move.span)) return Verdict::kLarge;
  const bool is_unusual =
      history.length.IsPassed(kUnusualFactor, length, move.span) ||
      history.largest.IsPassed(kUnusualSingleFactor, Fp32FromBits(now.largest), move.span);
  return is_unusual ? Verdict::kUnusual : Verdict::kUsual;
}

void MoveWatch::Learn(const Move& move) {
  if (move.span.steps == 0) return;
  History& history = pieces_[move.piece];
  const double length = LengthOf(move);
  history.length.Learn(length, move.span);
  lengths_.Set(move.piece, history.length);
  history.largest.Learn(Fp32FromBits(move.measure.largest), move.span);
  if (length > 0 && std::isfinite(length)) {
    const double rate = history.typical > 0 ? kTypicalRate : 1;
    history.typical = std::pow(history.typical, 1 - rate) * std::pow(length, rate);
    history.typical_steps += rate * (move.span.steps - history.typical_steps);
  }
  if (move.is_rounded) return;
  history.bounds = FindBounds(move);
  history.last = move.measure;
}

void MoveWatch::Sum() {
  widest_ = lengths_.sum();
  widest_ever_ = widest_ever_ + widest_;
}

}  // namespace weightmesh::client::global
