// Keeps a replica whose weights have jumped or become NaN from spoiling the others. In a sync
// *round*, a replica *publishes* a snapshot of its weights in shared memory, its daemon *pulls*
// each *segment* (slice) of the model from some peer, and the replica *mixes* (averages) those into
// its weights.
//
// The mix measures each segment's squared distance from its *source* peer. If that is *far* beyond
// the usual, it does not show which side has jumped. So the guard compares this replica's last two
// snapshots:
// - If its own move explains the distance, or it has NaN, it takes the peers' values (it *heals*).
// - Otherwise it undoes the mix of those segments, from its own snapshot.
// A replica that has jumped is *quarantined* for a few rounds, in which nobody reads its snapshots.
//
// Each round calls Published, then Guard after the mix with each peer, and then EndRound.
// - `deliveries_` and `mixes_` belong to the caller. By segment, they have the peer's data (a null
//   `snapshot` means none), and the outcome and distance of its mix.
// - `newest_` and `previous_` are this replica's last two rounds, each with its snapshot's slot.
// - `jump_guard_` learns the usual distance, and answers IsFar.
// - `finding_` and `anomaly_` collect what this round has shown, for `jump_guard_` and the user.
// - `training_moves_` exists only in a *consensus*, a series of rounds without training. It has
//   each segment's last move by training, and is empty if that could not be measured.
#include "client/src/round/round_guard.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>

namespace weightmesh::client {

// A round begins. The guard remembers the last two snapshots, to compare them if a segment is far.
void RoundGuard::Published(const OwnRound& round) {
  const uint64_t steps_since_last_round = round.step - std::min(round.step, newest_.step);
  jump_guard_.BeginRound(steps_since_last_round);
  previous_ = newest_;
  newest_ = round;
  finding_ = JumpGuard::Finding::kCalm;
  anomaly_ = Anomaly::kNone;
}

// `largest` is the largest squared distance that was mixed, from which `jump_guard_` learns.
// Returns what was wrong in this round. This replica's own fault takes precedence over a peer's.
Anomaly RoundGuard::EndRound(double largest) {
  jump_guard_.EndRound(finding_, largest);
  const bool is_other = anomaly_ == Anomaly::kNone && finding_ == JumpGuard::Finding::kOtherIsFar;
  return is_other ? Anomaly::kOtherIsFar : anomaly_;
}

// Runs after the mix with each peer, and corrects the weights if a segment was far or not finite.
Status RoundGuard::Guard(std::span<const Delivery> deliveries, std::span<SegmentMix> mixes,
                         const Weights& weights) {
  deliveries_ = deliveries;
  mixes_ = mixes;
  const auto is_suspect = [this](const SegmentMix& mix) {
    return mix.outcome == Outcome::kArrived &&
           (!std::isfinite(mix.difference_squared) || jump_guard_.IsFar(mix.difference_squared));
  };
  if (std::none_of(mixes_.begin(), mixes_.end(), is_suspect)) return {};
  if (Status status = model_.processor->FindNonFinite(weights, non_finite_); !status.ok())
    return status;
  // By segment: the peer's values to take, and this replica's snapshot where it is finite but far
  // from the peer. `distance` is the sum over the latter.
  std::vector<Delivery> replacements(model_.segments());
  std::vector<Delivery> own_far(model_.segments());
  double distance = 0;
  for (size_t segment = 0; segment < model_.segments(); ++segment) {
    if (!is_suspect(mixes_[segment])) continue;
    if (non_finite_[segment] != 0) {
      replacements[segment] = deliveries_[segment];
      anomaly_ = Anomaly::kNotFinite;
    } else if (jump_guard_.IsFar(mixes_[segment].difference_squared)) {
      own_far[segment] = OwnSnapshot(newest_, segment);
      distance += mixes_[segment].difference_squared;
    }
  }
  const bool has_far_segments = distance != 0;
  // Two cases need no measurement. One bad value of a gradient may leave NaN in some segments, and
  // huge values in others. And after a recent jump, the optimizer's momentum may repeat it.
  bool is_own_fault = anomaly_ != Anomaly::kNone || jump_guard_.is_quarantined();
  Status status;
  if (has_far_segments && !is_own_fault)
    status = ExplainsDistance(own_far, distance, weights, &is_own_fault);
  // The peers have jumped, so the own snapshot undoes the mix of the far segments.
  if (has_far_segments && !is_own_fault) {
    RefuseFarSegments(own_far);
    return status.ok() ? model_.processor->Replace(own_far, weights) : status;
  }
  // This replica is at fault. After a jump it takes every segment that has arrived, and after NaN
  // alone only the affected ones.
  if (has_far_segments) {
    finding_ = JumpGuard::Finding::kOwnJump;
    if (anomaly_ == Anomaly::kNone) anomaly_ = Anomaly::kJumped;
    if (status.ok()) status = WatchSources(weights);
  }
  ChooseReplacements(/*takes_all=*/has_far_segments, &replacements);
  return status.ok() ? model_.processor->Replace(replacements, weights) : status;
}

// Marks the segments in `own_far` as refused, because their sources have jumped.
void RoundGuard::RefuseFarSegments(const std::vector<Delivery>& own_far) {
  finding_ = JumpGuard::Finding::kOtherIsFar;
  for (size_t segment = 0; segment < own_far.size(); ++segment) {
    if (own_far[segment].snapshot == nullptr) continue;
    mixes_[segment].outcome = Outcome::kRefused;
    jump_guard_.SeeFarSource(deliveries_[segment].key.round);
  }
}

// With `takes_all`, adds every segment that has arrived to `replacements`. It then updates the
// distances of all segments that will be replaced.
void RoundGuard::ChooseReplacements(bool takes_all, std::vector<Delivery>* replacements) {
  for (size_t segment = 0; segment < model_.segments(); ++segment) {
    Delivery& replacement = (*replacements)[segment];
    if (takes_all && mixes_[segment].outcome == Outcome::kArrived)
      replacement = deliveries_[segment];
    if (replacement.snapshot == nullptr) continue;
    // A consensus, which runs rounds until all replicas are close, must not end with this one.
    mixes_[segment].difference_squared = std::numeric_limits<double>::infinity();
    // The segment no longer contains that training, so its move must not be blamed again.
    if (training_moves_.has_value() && !training_moves_->empty()) (*training_moves_)[segment] = 0;
  }
}

// Describes a segment of this replica's own snapshot as if it had come from a peer.
Delivery RoundGuard::OwnSnapshot(const OwnRound& round, size_t segment) const {
  return {session_.arena().Slot(round.slot),
          {session_.id().high, session_.id().low, round.round, segment}};
}

// The squared distance of each of `segments` from this replica's snapshot of `round`. It uses a mix
// with the weight 0, which changes nothing. In every call, one of the two sides is the previous
// snapshot, so the result stays empty if that is gone.
Status RoundGuard::Measure(const std::vector<Delivery>& segments, const OwnRound& round,
                           const Weights& weights, std::vector<double>* differences) {
  // The slot's word names the round that it holds now, which shows whether it has been reused.
  const uint64_t word = session_.page().slot_words[previous_.slot].load(std::memory_order_acquire);
  if (!previous_.published || control_page::SlotWordRound(word) != previous_.round) return {};
  std::vector<SegmentMix> mixes(segments.size());
  Status status = model_.processor->Mix(segments, /*alpha=*/0, session_.arena().Slot(round.slot),
                                        weights, mixes);
  for (const SegmentMix& mix : mixes) differences->push_back(mix.difference_squared);
  return status;
}

// How far this replica has moved between its last two snapshots, in `segments` or with null in all.
Status RoundGuard::MeasureMoves(const std::vector<Delivery>* segments, const Weights& weights,
                                std::vector<double>* moves) {
  std::vector<Delivery> before(model_.segments());
  for (size_t segment = 0; segment < before.size(); ++segment) {
    if (segments != nullptr && (*segments)[segment].snapshot == nullptr) continue;
    before[segment] = OwnSnapshot(previous_, segment);
  }
  return Measure(before, newest_, weights, moves);
}

// A consensus runs rounds without training, which overwrite the snapshots. So the last move of the
// training is measured at its beginning, and kept.
Status RoundGuard::MeasureLastTraining(const Weights& weights) {
  std::vector<double>& moves = training_moves_.emplace();
  Status status = MeasureMoves(nullptr, weights, &moves);
  has_jumped_ = std::any_of(moves.begin(), moves.end(),
                            [this](double move) { return jump_guard_.IsFar(move); });
  return status;
}

// Decides whether this replica has caused the `distance` in the `far` segments. It compares its own
// move since its previous snapshot with the sources' distance from that snapshot.
Status RoundGuard::ExplainsDistance(const std::vector<Delivery>& far, double distance,
                                    const Weights& weights, bool* explains) {
  std::vector<double> moves;
  std::vector<double> sources_moves;
  Status status;
  if (training_moves_.has_value()) {
    moves = *training_moves_;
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
  // True if the own move is most of the distance, and at least twice the sources' move.
  *explains = JumpGuard::Explains(sum_of_far(moves), sum_of_far(sources_moves), distance);
  return status;
}

// This replica has jumped. If it did so in the previous round, too, this measures whether its
// sources move just as far, as after a rise of the learning rate. The JumpGuard then accepts such
// moves.
Status RoundGuard::WatchSources(const Weights& weights) {
  // `jump_distances_` has each segment's distance from its source at the last jump, or 0. It counts
  // only if that jump (`jump_round_`) was in the previous round.
  std::vector<double> before =
      std::exchange(jump_distances_, std::vector<double>(model_.segments()));
  if (jump_round_ != previous_.round) before.clear();
  jump_round_ = newest_.round;
  std::vector<Delivery> sources(model_.segments());
  // Sums of squared distances. `before` is from the previous snapshot to that round's sources,
  // `since` from the same snapshot to this round's, and `difference` from the newest to this
  // round's.
  JumpGuard::Repeat repeat;
  for (size_t segment = 0; segment < model_.segments(); ++segment) {
    if (mixes_[segment].outcome != Outcome::kArrived) continue;
    jump_distances_[segment] = mixes_[segment].difference_squared;
    if (before.empty() || before[segment] == 0) continue;
    sources[segment] = deliveries_[segment];
    repeat.before += before[segment];
    repeat.difference += jump_distances_[segment];
    repeat.largest = std::max(repeat.largest, jump_distances_[segment]);
  }
  if (repeat.before == 0) return {};
  std::vector<double> moves;
  Status status = Measure(sources, previous_, weights, &moves);
  repeat.since = std::accumulate(moves.begin(), moves.end(), 0.0);
  if (status.ok() && !moves.empty()) jump_guard_.SeeRepeat(repeat);
  return status;
}

}  // namespace weightmesh::client
