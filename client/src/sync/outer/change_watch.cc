// Tells changes that a script makes to a tensor from those of its optimizer. With fixed local
// steps, an outer optimizer adds momentum to the replicas' average at each sync, which multiplies
// steady progress. It must not multiply the script's edits.
//
// At each sync, Observe gets the same few hundred samples of the tensor at three times: `left` by
// the previous sync, `published` after the local steps, and `now`, when the peers' weights have
// arrived. A change between the last two has happened *in flight*. It looks for three signs of an
// edit:
// - a *jump*, which is a move several times as large as usual;
// - a new *clamp*, where different weights have become exactly the same extreme;
// - a tensor that used to be trained, and now stands still.
//
// `sight.measure` covers all published values, and not only the samples: their extremes `low` and
// `high`, and the largest single `move`. Between syncs the watch keeps:
// - `rms_move_` and `largest_move_`: the usual root mean square of a move, and the usual largest
//   single move. Each is a Usual, a decaying maximum that BeginInterval scales up for a longer
//   interval.
// - `is_dense_`: training usually moves many of the samples, so that none moving means something.
//
// In the result, `is_training` false turns the momentum off, and `has_jumped` warns the user. `far`
// is the distance beyond which a single weight that moves in flight was set by the script.
#include "client/src/sync/outer/change_watch.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

namespace weightmesh::client {
namespace {

// In a *broad* jump, at least a quarter of the samples move this many times as far as usual.
// Training that moves only a few rows, each by much, cannot look like that.
constexpr double kJumpFactor = 3;
// In a *single* jump, one weight moves this many times as far as any has moved lately.
constexpr double kSingleJumpFactor = 6;
// With fewer samples, moves vary too much by themselves to find a jump.
constexpr size_t kJumpSamplesMin = 8;
// The usual size is unknown until this many moves have been seen.
constexpr uint32_t kMovesSeenMin = 2;
// A jump is *large* if it also exceeds a share of the weights themselves: a broad one the first
// share of their root mean square, and a single one the second share of the largest weight.
constexpr double kLargeShare = 0.05;
constexpr double kLargeSingleShare = 0.2;
// A spike of Adam can pass those limits. So a warning also needs this many times the usual move, or
// this share of the values' root mean square.
constexpr double kSpikeFactor = 12;
constexpr double kSpikeShare = 0.4;
// A move below this share of the usual one is only the rounding of an average.
constexpr double kRoundingShare = 1e-3;
// What is left of the usual size after a sync interval of kDecaySteps steps or more.
constexpr double kUsualDecay = 0.9;
constexpr double kDecaySteps = 30;

// The root mean square of `values`, or of `values` - `origins` if there are origins.
double RootMeanSquare(std::span<const float> values, std::span<const float> origins) {
  double sum = 0;
  for (size_t i = 0; i < values.size(); ++i) {
    sum += std::pow(double{values[i]} - (origins.empty() ? 0 : origins[i]), 2);
  }
  return std::sqrt(sum / static_cast<double>(values.size()));
}

// How many samples have moved further than `beyond`.
size_t CountMoved(std::span<const float> from, std::span<const float> to, double beyond) {
  size_t count = 0;
  for (size_t i = 0; i < to.size(); ++i) {
    if (std::abs(double{to[i]} - from[i]) > beyond) ++count;
  }
  return count;
}

// The distances beyond which a move is a broad or a single jump. A jump may have happened before
// the publish, or in flight.
struct JumpLimits {
  double broad;
  double single;

  bool ArePassedBefore(const TensorSight& sight) const {
    return IsBroad(sight.left, sight.published) ||
           (sight.left.size() >= kJumpSamplesMin && sight.measure.move > single);
  }
  bool ArePassedInFlight(const TensorSight& sight) const {
    return IsBroad(sight.published, sight.now);
  }
  bool IsBroad(std::span<const float> from, std::span<const float> to) const {
    return to.size() >= kJumpSamplesMin && 4 * CountMoved(from, to, broad) >= to.size();
  }
};

// Raises the limits so that only a jump that is large compared with the weights passes them.
JumpLimits LargeJumpLimits(const JumpLimits& beyond_usual, const TensorMeasure& measure,
                           double weights_rms) {
  const double largest_weight = std::max(-measure.low, measure.high);
  return {.broad = std::max(beyond_usual.broad, kLargeShare * weights_rms),
          .single = std::max(beyond_usual.single, kLargeSingleShare * largest_weight)};
}

// Whether there is a large jump that no spike of the optimizer explains. `spike_move` is
// kSpikeFactor times the usual move.
bool IsJumpBeyondSpike(const TensorSight& sight, const JumpLimits& large, double spike_move,
                       double weights_rms) {
  const double spike = std::min(spike_move, kSpikeShare * weights_rms);
  const JumpLimits limits = {.broad = std::max(large.broad, spike), .single = large.single};
  return limits.ArePassedBefore(sight) || limits.ArePassedInFlight(sight);
}

// Whether samples that were different have all become `value`. No optimizer does that.
bool HaveCollapsedTo(std::span<const float> from, std::span<const float> to, float value) {
  std::optional<float> origin;
  for (size_t i = 0; i < to.size(); ++i) {
    if (to[i] != value) continue;
    if (origin.has_value() && *origin != from[i]) return true;
    origin = from[i];
  }
  return false;
}

// Whether any sample has newly become `value`.
bool HasMovedTo(std::span<const float> from, std::span<const float> to, float value) {
  for (size_t i = 0; i < to.size(); ++i) {
    if (to[i] == value && from[i] != value) return true;
  }
  return false;
}

}  // namespace

// The part of the samples' mean squared move that the script's pruning or clamping explains.
double CutSquared(std::span<const float> from, std::span<const float> to,
                  const TensorMeasure& measure) {
  // An extreme that is no clamp is replaced by 0, which is tested anyway.
  const float low = HaveCollapsedTo(from, to, measure.low) ? measure.low : 0;
  const float high = HaveCollapsedTo(from, to, measure.high) ? measure.high : 0;
  double sum = 0;
  for (size_t i = 0; i < to.size(); ++i) {
    const bool is_cut = to[i] == 0 || to[i] == low || to[i] == high;
    if (is_cut && std::abs(to[i]) < std::abs(from[i])) sum += std::pow(double{to[i]} - from[i], 2);
  }
  return sum / static_cast<double>(to.size());
}

// `factor` times the usual size. It is infinite while that is unknown, so nothing counts as a jump.
double ChangeWatch::Usual::Limit(double factor) const {
  return seen_ >= kMovesSeenMin ? factor * size_ : std::numeric_limits<double>::infinity();
}

// Lets the maximum decay, and raises it to `size`. An outlier can at most double it.
void ChangeWatch::Usual::Learn(double size, double decay, bool is_outlier) {
  if (!(size > 0) || !std::isfinite(size)) return;
  if (is_outlier) size = std::min(size, 2 * size_);
  size_ = std::max(decay * size_, size);
  size_per_step_ = std::max(decay * size_per_step_, size / steps_);
  seen_ = std::min(seen_ + 1, kMovesSeenMin);
}

// Updates the known clamps, and returns whether one is new. An extreme of the tensor is a clamp if
// different samples collapse to it, or if it is bitwise the same as last time and a sample has
// moved to it. A clamp is forgotten when a weight passes it.
bool ChangeWatch::FindClamps(const TensorSight& sight, bool has_moved, ChangeFindings* findings) {
  const TensorMeasure& measure = sight.measure;
  const auto is_clamp = [&](float extreme, bool repeats) {
    return (measure.low < measure.high && HaveCollapsedTo(sight.left, sight.published, extreme)) ||
           (repeats && HasMovedTo(sight.left, sight.published, extreme));
  };
  const std::optional<float> low_before = low_clamp_;
  const std::optional<float> high_before = high_clamp_;
  if (low_clamp_.has_value() && measure.low < *low_clamp_) low_clamp_.reset();
  if (high_clamp_.has_value() && measure.high > *high_clamp_) high_clamp_.reset();
  if (is_clamp(measure.low, last_measure_.has_value() && last_measure_->low == measure.low))
    low_clamp_ = measure.low;
  if (is_clamp(measure.high, last_measure_.has_value() && last_measure_->high == measure.high)) {
    high_clamp_ = measure.high;
  }
  last_measure_ = measure;
  // A clamp counts as reached only while other weights move. A constant tensor sits at its extremes
  // without any clamp.
  const bool is_alive = has_moved && measure.low < measure.high;
  findings->low = {.bound = low_clamp_, .is_reached = is_alive && low_clamp_ == measure.low};
  findings->high = {.bound = high_clamp_, .is_reached = is_alive && high_clamp_ == measure.high};
  return (low_clamp_.has_value() && low_clamp_ != low_before) ||
         (high_clamp_.has_value() && high_clamp_ != high_before);
}

bool ChangeWatch::IsClampedInFlight(const TensorSight& sight) const {
  const auto [lowest, highest] = std::ranges::minmax(sight.now);
  const auto is_new_clamp = [&](float extreme, const std::optional<float>& known) {
    return known != extreme && HaveCollapsedTo(sight.published, sight.now, extreme);
  };
  return is_new_clamp(lowest, low_clamp_) || is_new_clamp(highest, high_clamp_);
}

// Judges one sync of the tensor, and then learns its moves.
// A hard batch can look like a jump, but is small compared with the weights. With
// `counts_small_jumps`, such a jump still counts as an edit.
ChangeFindings ChangeWatch::Observe(const TensorSight& sight, bool counts_small_jumps) {
  const auto steps = static_cast<double>(std::max<uint64_t>(sight.steps, 1));
  const double decay = std::pow(kUsualDecay, std::min(steps / kDecaySteps, 1.0));
  rms_move_.BeginInterval(steps);
  largest_move_.BeginInterval(steps);

  ChangeFindings findings;
  const size_t samples = sight.left.size();
  const size_t moved = CountMoved(sight.left, sight.published, kRoundingShare * rms_move_.size());
  // A sync without any move keeps the earlier verdict, against which it is then judged.
  if (moved > 0) is_dense_ = 4 * moved >= samples;
  const bool stands_still = is_dense_ && moved == 0;
  const bool has_new_clamp = FindClamps(sight, moved > 0, &findings);

  const double weights_rms = RootMeanSquare(sight.left, /*origins=*/{});
  const JumpLimits beyond_usual = {.broad = rms_move_.Limit(kJumpFactor),
                                   .single = largest_move_.Limit(kSingleJumpFactor)};
  const JumpLimits large = LargeJumpLimits(beyond_usual, sight.measure, weights_rms);
  findings.has_jumped = IsJumpBeyondSpike(sight, large, rms_move_.Limit(kSpikeFactor), weights_rms);

  // A move beyond these limits is an edit, which turns the momentum off.
  const JumpLimits& edit_limits = counts_small_jumps ? beyond_usual : large;
  findings.far = static_cast<float>(std::min<double>(edit_limits.single, kLargestFp32));
  // The outer optimizer's state sees a jump in flight only at the next sync, so such a jump is an
  // edit in both syncs. Here `jumped_in_flight_` is still that of the previous one.
  const bool was_changed = edit_limits.ArePassedBefore(sight) || jumped_in_flight_;
  jumped_in_flight_ = edit_limits.ArePassedInFlight(sight);
  if (moved > 0) rms_move_.Learn(RootMeanSquare(sight.published, sight.left), decay, was_changed);
  if (!stands_still) largest_move_.Learn(sight.measure.move, decay, was_changed);

  const bool is_edited =
      was_changed || jumped_in_flight_ || has_new_clamp || IsClampedInFlight(sight);
  findings.is_training = sight.is_trained && !is_edited && !stands_still;
  return findings;
}

}  // namespace weightmesh::client
