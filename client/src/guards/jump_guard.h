// JumpGuard: tells a *jump* of one replica's weights, as after a bad batch, from the usual distance
// between replicas. It has no clock or I/O. In each sync *round*, a replica averages each *segment*
// (slice) of its model with a peer, the segment's *source*, and measures their squared distance.
// This class learns the usual size of that, and calls a much larger one *far*.
//
// A far segment alone proves nothing, because the halves of a network partition drift apart, too.
// So the replica whose own move explains the distance takes the others' weights, and the others
// skip its segments for kRoundsKeptOut rounds. A distance that is still there then is real, and is
// averaged. So is one where the others make such moves, too, as after a rise of the learning rate.
//
//   learning     rounds_seen_ < kRoundsSeenMin. Nothing is far.
//   guarding     Each round without a finding updates the usual distance.
//   quarantined  quarantine_rounds_ > 0, after an own jump. No other replica reads this one.
//   accepting    far_rounds_ >= kRoundsKeptOut. Nothing is far, until a round has been averaged.
//
// In each round the caller calls BeginRound, and IsFar for each segment. For a far one it asks
// Explains whether its own move is the cause, and calls SeeFarSource if it skips the segment. After
// two own jumps in a row it also calls SeeRepeat. EndRound comes last.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <utility>

namespace weightmesh::client {

// What was wrong with the weights of a round: NaN or infinity, a jump of this replica, or a jump of
// a source.
enum class Anomaly : uint8_t { kNone, kNotFinite, kJumped, kOtherIsFar };

class JumpGuard {
 public:
  // A far segment is left out for this many rounds, in which the replica that has jumped can heal
  // itself. With more, a real distance, as after a partition, would be mixed later.
  static constexpr uint32_t kRoundsKeptOut = 2;

  // A round begins `stride` training steps after the one before. More steps lead further apart.
  void BeginRound(uint64_t stride) {
    // A round without training before it changes nothing. Otherwise the usual distance fades once
    // for each round that has measured it, so that rounds without a measurement cannot make it
    // vanish.
    if (stride == 0) return;
    if (has_measured_) {
      has_measured_ = false;
      usual_ *= kDecay;
      usual_per_step_ *= kDecay;
      stride_ = 1;
    }
    stride_ = std::max(stride_, static_cast<double>(stride));
  }

  // Whether a segment with this sum of squared differences is far beyond the usual.
  // Nothing is far while learning or accepting. At other times NaN is far, too.
  bool IsFar(double difference) const {
    const bool is_known = rounds_seen_ >= kRoundsSeenMin && usual_ > 0;
    const bool is_accepting = far_rounds_ >= kRoundsKeptOut;
    if (!is_known || is_accepting) return false;
    // A shorter stride does not lower the limit, because it takes rounds to remove the old
    // distance.
    const double usual = std::max(usual_, usual_per_step_ * stride_ * stride_);
    return !(difference <= kFactorSquared * usual);
  }
  // Whether this replica has caused the distance `difference`. All three are squared: its own move
  // since the last round, and the sources' distance from where it was then. If both sides have
  // moved alike, each explains about half, so the threshold is well above that.
  static bool Explains(double own_move, double sources_move, double difference) {
    return own_move >= 0.8 * difference && own_move >= 2 * sources_move;
  }

  // A replica has jumped in two rounds in a row. It averages nothing then, so only its sources'
  // moves can show that such moves have become usual. These are sums of squared distances, over the
  // segments that it has taken over in the previous round.
  struct Repeat {
    double before = 0;      // from its previous weights to the sources of that round
    double since = 0;       // from those weights to the sources of this round
    double difference = 0;  // from its present weights to the sources of this round
    double largest = 0;     // among the terms of `difference`
  };
  // Accepts the distance as usual if the sources have moved comparably for several rounds.
  void SeeRepeat(const Repeat& repeat) {
    // By the triangle inequality, the sources have moved at least this far.
    const double move_min = std::sqrt(repeat.since) - std::sqrt(repeat.before);
    const bool is_alike = std::isfinite(move_min) && move_min > 0 &&
                          repeat.difference <= kFactorSquared * move_min * move_min;
    if (is_alike) {
      ++alike_rounds_;
    } else if (alike_rounds_ > 0) {
      --alike_rounds_;
    }
    if (alike_rounds_ >= kAlikeRoundsMin) AcceptAsUsual(repeat.largest);
  }

  // Notes a far segment that is skipped. Its source has published it in `round`.
  void SeeFarSource(uint64_t round) { newest_far_round_ = std::max(newest_far_round_, round); }

  // What a round has shown: nothing far, a jump of this replica, or a far source that it has
  // skipped.
  enum class Finding : uint8_t { kCalm, kOwnJump, kOtherIsFar };
  // Moves between the states at the top of this file, and learns from a calm round. `largest` is
  // the largest difference of the segments that were averaged, or 0 if there were none.
  void EndRound(Finding finding, double largest) {
    // Counts the rounds in a row with a skipped source. An own jump or any averaging ends the
    // series.
    if (finding == Finding::kOtherIsFar) {
      // A slow source may deliver the same weights in several rounds, and those count only once.
      if (newest_far_round_ == 0 || counted_far_round_ < newest_far_round_) ++far_rounds_;
      if (newest_far_round_ != 0) counted_far_round_ = newest_far_round_;
    } else if (finding == Finding::kOwnJump || largest > 0) {
      far_rounds_ = 0;
      newest_far_round_ = counted_far_round_ = 0;
    }
    if (finding == Finding::kOwnJump) {
      quarantine_rounds_ = kRoundsKeptOut;
    } else if (quarantine_rounds_ > 0) {
      --quarantine_rounds_;
    }
    if (!is_quarantined()) alike_rounds_ = 0;
    // Only a calm round that has averaged something teaches the usual distance.
    if (finding != Finding::kCalm || !(largest > 0)) return;
    AcceptAsUsual(largest);
    rounds_seen_ = std::min(rounds_seen_ + 1, kRoundsSeenMin);
  }

  // The replica has jumped lately, and its optimizer's momentum may repeat that.
  bool is_quarantined() const { return quarantine_rounds_ > 0; }

 private:
  // A distance is far if it is 100 times the usual one. The factor is high because a false alarm
  // discards a replica's training.
  static constexpr double kFactorSquared = 100.0 * 100.0;
  // The usual squared distance fades by this factor in each round, so that it follows a falling
  // learning rate.
  static constexpr double kDecay = 0.99;
  // Nothing is judged before this many rounds, because a run's first distances are untypical.
  static constexpr uint32_t kRoundsSeenMin = 3;
  // A source that has jumped itself also seems to move alike, but only until it is quarantined. So
  // it takes this many rounds to accept the moves.
  static constexpr uint32_t kAlikeRoundsMin = 4;

  void AcceptAsUsual(double difference) {
    usual_ = std::max(usual_, difference);
    usual_per_step_ = std::max(usual_per_step_, difference / (stride_ * stride_));
    has_measured_ = true;
  }

  double usual_ = 0;           // the largest difference of a segment; old ones count less
  double usual_per_step_ = 0;  // the same, with each divided by the square of its stride
  double stride_ = 1;          // the longest since a difference was accepted
  bool has_measured_ = false;  // a difference was accepted since BeginRound
  uint32_t rounds_seen_ = 0;
  uint32_t far_rounds_ = 0;         // rounds in which another replica was far
  uint64_t newest_far_round_ = 0;   // the newest round given to SeeFarSource; 0: none
  uint64_t counted_far_round_ = 0;  // the same, when far_rounds_ last grew
  uint32_t quarantine_rounds_ = 0;
  uint32_t alike_rounds_ = 0;  // evidence that the sources move as far as this replica
};

}  // namespace weightmesh::client
