// The part of RoundDriver that keeps unusable weights out of a run that counts steps. It looks at
// the differences that the mix has measured anyway, so a healthy round costs nothing.
#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>
#include <vector>

#include "client/src/round_driver.h"

namespace weightmesh::client {

Status RoundDriver::Guard(const Weights& weights) {
  const auto is_suspect = [this](const SegmentMix& mix) {
    return mix.outcome == Outcome::kArrived &&
           (!std::isfinite(mix.difference_squared) || guard_.IsFar(mix.difference_squared));
  };
  if (std::none_of(mixes_.begin(), mixes_.end(), is_suspect)) return {};
  if (Status status = processor_->FindNonFinite(weights, non_finite_); !status.ok()) return status;
  std::vector<Delivery> healers(mixes_.size());
  std::vector<Delivery> own(mixes_.size());  // of the segments that are finite, but far
  double distance = 0;
  for (size_t segment = 0; segment < mixes_.size(); ++segment) {
    if (!is_suspect(mixes_[segment])) continue;
    if (non_finite_[segment] != 0) {
      healers[segment] = deliveries_[segment];
      ailment_ = Ailment::kNotFinite;
    } else if (guard_.IsFar(mixes_[segment].difference_squared)) {
      own[segment] = OwnSnapshot(pending_, segment);
      distance += mixes_[segment].difference_squared;
    }
  }
  // One bad value of a gradient may leave NaN in some segments, and huge values in others.
  bool is_own = ailment_ != Ailment::kNone || guard_.is_sick();
  Status status;
  if (distance != 0 && !is_own) status = ExplainsDistance(own, distance, weights, &is_own);
  if (distance != 0 && !is_own) {
    finding_ = JumpGuard::Finding::kOtherIsFar;
    for (size_t segment = 0; segment < own.size(); ++segment) {
      if (own[segment].snapshot == nullptr) continue;
      mixes_[segment].outcome = Outcome::kRefused;
      guard_.SeeFarSource(deliveries_[segment].key.round);
    }
    return status.ok() ? processor_->Replace(own, weights) : status;
  }
  if (distance != 0) {
    finding_ = JumpGuard::Finding::kOwnJump;
    if (ailment_ == Ailment::kNone) ailment_ = Ailment::kJumped;
    if (status.ok()) status = WatchSources(weights);
  }
  for (size_t segment = 0; segment < mixes_.size(); ++segment) {
    if (distance != 0 && mixes_[segment].outcome == Outcome::kArrived) {
      healers[segment] = deliveries_[segment];
    }
    // A consensus must not take the replica for near.
    if (healers[segment].snapshot == nullptr) continue;
    mixes_[segment].difference_squared = std::numeric_limits<double>::infinity();
    if (agreement_.has_value() && !agreement_->moves.empty()) agreement_->moves[segment] = 0;
  }
  return status.ok() ? processor_->Replace(healers, weights) : status;
}

Delivery RoundDriver::OwnSnapshot(const Pending& round, size_t segment) const {
  return {arena_->Slot(round.slot),
          {settings_.replica.high, settings_.replica.low, round.round, segment}};
}

// A mix with the weight 0 changes nothing, and measures the difference.
Status RoundDriver::Measure(const std::vector<Delivery>& segments, const Pending& round,
                            const Weights& weights, std::vector<double>* differences) {
  const uint64_t word = arena_->page().slot_words[previous_.slot].load(std::memory_order_acquire);
  if (!previous_.published || control_page::SlotWordRound(word) != previous_.round) return {};
  std::vector<SegmentMix> mixes(segments.size());
  Status status = processor_->Mix(segments, /*alpha=*/0, arena_->Slot(round.slot), weights, mixes);
  for (const SegmentMix& mix : mixes) differences->push_back(mix.difference_squared);
  return status;
}

Status RoundDriver::MeasureMoves(const std::vector<Delivery>* segments, const Weights& weights,
                                 std::vector<double>* moves) {
  std::vector<Delivery> before(mixes_.size());
  for (size_t segment = 0; segment < before.size(); ++segment) {
    if (segments != nullptr && (*segments)[segment].snapshot == nullptr) continue;
    before[segment] = OwnSnapshot(previous_, segment);
  }
  return Measure(before, pending_, weights, moves);
}

// The first rounds of an agreement may pull nothing, and overwrite the last round of the training.
Status RoundDriver::MeasureLastTraining(const Weights& weights) {
  const bool is_first = agreement_.has_value() && agreement_->first_round == pending_.round;
  if (!is_first || !settings_.guards || stream_ != nullptr) return {};
  std::vector<double>& moves = agreement_->moves;
  Status status = MeasureMoves(nullptr, weights, &moves);
  agreement_->has_jumped =
      std::any_of(moves.begin(), moves.end(), [this](double move) { return guard_.IsFar(move); });
  return status;
}

Status RoundDriver::ExplainsDistance(const std::vector<Delivery>& far, double distance,
                                     const Weights& weights, bool* explains) {
  std::vector<double> moves;
  std::vector<double> sources_moves;
  Status status;
  if (agreement_.has_value()) {
    moves = agreement_->moves;
  } else {
    std::vector<Delivery> sources(far.size());
    for (size_t segment = 0; segment < far.size(); ++segment) {
      if (far[segment].snapshot != nullptr) sources[segment] = deliveries_[segment];
    }
    status = MeasureMoves(&far, weights, &moves);
    if (status.ok()) status = Measure(sources, previous_, weights, &sources_moves);
  }
  const auto sum_of_far = [&far](const std::vector<double>& values) {
    double sum = 0;
    for (size_t segment = 0; segment < values.size(); ++segment) {
      if (far[segment].snapshot != nullptr) sum += values[segment];
    }
    return sum;
  };
  *explains = JumpGuard::Explains(sum_of_far(moves), sum_of_far(sources_moves), distance);
  return status;
}

Status RoundDriver::WatchSources(const Weights& weights) {
  std::vector<double> before = std::exchange(taken_, std::vector<double>(mixes_.size()));
  if (std::exchange(taken_round_, pending_.round) != previous_.round) before.clear();
  std::vector<Delivery> sources(mixes_.size());
  JumpGuard::Repeat repeat;
  for (size_t segment = 0; segment < mixes_.size(); ++segment) {
    if (mixes_[segment].outcome != Outcome::kArrived) continue;
    taken_[segment] = mixes_[segment].difference_squared;
    if (before.empty() || before[segment] == 0) continue;
    sources[segment] = deliveries_[segment];
    repeat.before += before[segment];
    repeat.difference += taken_[segment];
    repeat.largest = std::max(repeat.largest, taken_[segment]);
  }
  if (repeat.before == 0) return {};
  std::vector<double> moves;
  Status status = Measure(sources, previous_, weights, &moves);
  repeat.since = std::accumulate(moves.begin(), moves.end(), 0.0);
  if (status.ok() && !moves.empty()) guard_.SeeRepeat(repeat);
  return status;
}

void RoundDriver::EndGuardedRound(weightmesh_round* result) {
  steps_->Mixed(ReadHeard(arena_->step_page()), pending_.step);
  guard_.EndRound(finding_, was_outdated_ ? 0 : largest_difference_);
  if (ailment_ != Ailment::kNone) {
    result->healed = 1;
    has_healed_ = true;
  } else if (finding_ == JumpGuard::Finding::kOtherIsFar) {
    ailment_ = Ailment::kOtherIsFar;
  }
}

}  // namespace weightmesh::client
