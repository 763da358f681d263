// Learns the normal size of a replica's weight updates, and flags those that exceed it. The Updater
// asks before it sends an update to the other replicas. An *unusual* one gets no outer momentum, a
// *large* one is not quantized, and a *far* one is discarded as the damage of a bad batch.
//
// Updates are judged by *piece*, which is a tensor or a part of one. A *move* is one piece of one
// update, and its *length* is its root mean square. An Envelope is a slowly decaying maximum of
// such sizes. Each piece has its own, and `widest_` is the maximum over all pieces.
//
// The file also detects weights that the script clamps, from extremes that repeat exactly.
//
// The Updater calls Judge for each move, Learn for those that it sends as ordinary training, and
// Sum after each batch.
// - A move's `span` is the training behind it: its steps, and the sum of their learning rates. Its
//   `measure` has its sum of squares and largest value, and the weights' `low` and `high` extremes.
// - An Envelope keeps the maximum size, size per step, and size per learning rate. For(span) is the
//   largest of the three predictions, so a longer interval or a higher rate raises no alarm.
//   IsExceeded compares with a multiple of that, and is false before kSeenMin moves were seen.
// - `pieces_` has each piece's History, with envelopes of its `length` and its `largest` value.
//   `widest_ever_` is `widest_` without the decay.
#include "client/src/sync/global/updater/update_monitor.h"

namespace weightmesh::client::global {
namespace {

// A move is unusual if its norm, or its largest value, exceeds the piece's recent maximum by these
// factors. Single values vary more than norms. Lower factors would deny normal updates their
// momentum, and higher ones would let it amplify a script's edits.
constexpr double kUnusualFactor = 3;
constexpr double kUnusualSingleFactor = 6;
// A move this far beyond the normal moves of all pieces is sent in 32 bits, because its
// quantization error would swamp the training.
constexpr double kLargeFactor = 4;
// A move this far beyond them is taken for the damage of a bad batch, and is discarded. The factor
// is high because a false alarm loses the replica's recent training.
constexpr double kFarFactor = 100;
// The recent maximum loses a tenth in this many steps, so that it follows a falling learning rate.
constexpr double kFadingSteps = 30;
// A move below this share of the maximum is only quantization error, and teaches nothing.
constexpr double kIdleShare = 0.01;
// The weight of one move in the typical size. It is low, so that a few diverging updates do not
// hide the rollback that follows them.
constexpr double kTypicalRate = 0.125;
// In a piece with fewer values, a clamp may show in only one quantization block.
constexpr uint32_t kFewValues = 4 * update_code::kBlock;

double LengthOf(const UpdateMonitor::Move& move) {
  return std::sqrt(double{move.measure.squared} / move.size);
}

}  // namespace

// Lets the maximum decay, and raises it to the size that was `found`. One outlier can raise it by
// at most kLargeFactor.
void UpdateMonitor::Envelope::Learn(double found, const Span& span) {
  if (!(found > kIdleShare * size) || !std::isfinite(found)) return;
  if (seen >= kSeenMin) found = std::min(found, kLargeFactor * For(span));
  const double kept = std::pow(0.9, std::min(span.steps / kFadingSteps, 1.0));
  size = std::max(kept * size, found);
  size_per_step = std::max(kept * size_per_step, found / span.steps);
  size_per_rate = std::max(kept * size_per_rate, span.rates > 0 ? found / span.rates : 0);
  seen = std::min(seen + 1, kSeenMin);
}

UpdateMonitor::Envelope UpdateMonitor::Envelope::operator+(const Envelope& other) const {
  return {std::max(size, other.size), std::max(size_per_step, other.size_per_step),
          std::max(size_per_rate, other.size_per_rate), std::max(seen, other.seen)};
}

// Returns the range to which the script clamps the piece, with infinities where it does not. No
// optimizer takes different weights to exactly the same extreme in two updates, so that shows a
// clamp. The extremes are integers that sort like the floats (OrderedBits).
std::pair<float, float> UpdateMonitor::FindBounds(const Move& move) const {
  const update_code::Measure& now = move.measure;
  const update_code::Measure& last = pieces_[move.piece].last;
  const bool is_small = move.size < kFewValues;
  // `blocks` counts the quantization blocks that contain the extreme value.
  const auto bound = [&](int32_t extreme, int32_t before, uint32_t blocks, float none) {
    const bool is_shared = blocks > 1 || is_small;  // several weights may be at the extreme
    // Weights that began equal, as biases do, share an extreme until they have moved.
    const bool has_trained = now.low < now.high && now.squared > 0;
    const bool is_clamp = is_shared && extreme == before && has_trained;
    return is_clamp ? FromOrderedBits(extreme) : none;
  };
  return {bound(now.low, last.low, now.blocks_at_low, -INFINITY),
          bound(now.high, last.high, now.blocks_at_high, INFINITY)};
}

// Classifies a move. Whether it is large or far is judged against all pieces, and whether it is
// unusual against its own piece.
UpdateMonitor::Magnitude UpdateMonitor::Judge(const Move& move) const {
  const History& history = pieces_[move.piece];
  const update_code::Measure& now = move.measure;
  const double length = LengthOf(move);
  // A change that keeps the weights within their earlier range, as clipping does, is no damage.
  const bool is_within_range = now.low >= history.last.low && now.high <= history.last.high;
  const bool is_far_from_recent = widest_.IsExceeded(kFarFactor, length, move.span);
  // A size that was normal earlier in the run, as before the learning rate fell, is no damage
  // either.
  const bool is_unprecedented =
      widest_ever_.IsExceeded(kLargeFactor, length, {.steps = move.span.steps});
  if (is_far_from_recent && is_unprecedented && !is_within_range) return Magnitude::kFar;
  if (widest_.IsExceeded(kLargeFactor, length, move.span)) return Magnitude::kLarge;
  const bool is_unusual =
      history.length.IsExceeded(kUnusualFactor, length, move.span) ||
      history.largest.IsExceeded(kUnusualSingleFactor, Fp32FromBits(now.largest), move.span);
  return is_unusual ? Magnitude::kUnusual : Magnitude::kUsual;
}

// Adds a move to what counts as normal for its piece, and renews the piece's clamps.
void UpdateMonitor::Learn(const Move& move) {
  if (move.span.steps == 0) return;
  History& history = pieces_[move.piece];
  const double length = LengthOf(move);
  history.length.Learn(length, move.span);
  // `lengths_` is a tree that keeps the maximum over all pieces without a scan.
  lengths_.Set(move.piece, history.length);
  history.largest.Learn(Fp32FromBits(move.measure.largest), move.span);
  if (length > 0 && std::isfinite(length)) {
    // The typical size is a geometric moving average, which outliers affect little.
    const double rate = history.typical > 0 ? kTypicalRate : 1;
    history.typical = std::pow(history.typical, 1 - rate) * std::pow(length, rate);
    history.typical_steps += rate * (move.span.steps - history.typical_steps);
  }
  if (move.is_quantized) return;  // an 8-bit model has equal extremes without any clamp
  history.bounds = FindBounds(move);
  history.last = move.measure;
}

// Recomputes the maxima over all pieces. The + of two envelopes is their maximum.
void UpdateMonitor::Sum() {
  widest_ = lengths_.sum();
  widest_ever_ = widest_ever_ + widest_;
}

}  // namespace weightmesh::client::global
