// JumpGuard: distinguishes a jump of one replica's weights, as after a bad batch, from the usual
// distance between replicas; pure.
//
// A large distance alone proves nothing: the halves of a partition come apart, too. So the replica
// whose own step explains the distance takes the others' weights. The others leave such segments
// out for kRoundsKeptOut rounds. A distance that is still there then is real, and is mixed. So is
// one where the others take such steps, too, as after a rise of the learning rate.
//
//   learning     rounds_seen_ < kRoundsSeenMin. Nothing is far.
//   guarding     Each calm round updates the usual distance.
//   quarantined  quarantine_rounds_ > 0, after an own jump. No other replica reads this one.
//   accepting    far_rounds_ >= kRoundsKeptOut. Nothing is far, until a round has been mixed.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <utility>

namespace weightmesh::client {

// What was wrong with the weights of a round.
enum class Anomaly : uint8_t { kNone, kNotFinite, kJumped, kOtherIsFar };

class JumpGuard {
 public:
  // A far segment is left out for this many rounds, in which the replica that has jumped can heal
  // itself. With more, a real distance, as after a partition, would be mixed later.
  static constexpr uint32_t kRoundsKeptOut = 2;

  // A round is published `stride` steps after the one before. More steps lead further apart.
  void BeginRound(uint64_t stride) {
    if (stride == 0) return;
    if (std::exchange(has_measured_, false)) {
      usual_ *= kDecay;
      usual_per_step_ *= kDecay;
      stride_ = 1;
    }
    stride_ = std::max(stride_, static_cast<double>(stride));
  }

  // Whether a segment with this sum of squared differences is far beyond the usual. NaN is, too.
  bool IsFar(double difference) const {
    const bool is_known = rounds_seen_ >= kRoundsSeenMin && usual_ > 0;
    // A shorter stride does not lower the limit: gossip takes rounds to remove the old distance.
    const double usual = std::max(usual_, usual_per_step_ * stride_ * stride_);
    return is_known && far_rounds_ < kRoundsKeptOut && !(difference <= kFactorSquared * usual);
  }
  // Whether a replica that has moved by `own_move` since its last round has caused that distance.
  // If both sides have moved alike, each explains half of it, or more if they went the same way.
  static bool Explains(double own_move, double sources_move, double difference) {
    return own_move >= 0.8 * difference && own_move >= 2 * sources_move;
  }

  // A quarantined replica mixes nothing, so only the moves of its sources can show that its own
  // have become usual. These are sums over the segments that it took in the last round.
  struct Repeat {
    double before = 0;      // between its last snapshot and the sources of that round
    double since = 0;       // between that snapshot and the sources of this round
    double difference = 0;  // of this round
    double largest = 0;     // among the terms of `difference`
  };
  void SeeRepeat(const Repeat& repeat) {
    const double move_min = std::sqrt(repeat.since) - std::sqrt(repeat.before);
    const bool is_alike = std::isfinite(move_min) && move_min > 0 &&
                          repeat.difference <= kFactorSquared * move_min * move_min;
    alike_rounds_ = is_alike ? alike_rounds_ + 1 : std::max(alike_rounds_, 1U) - 1;
    if (alike_rounds_ >= kAlikeRoundsMin) AcceptAsUsual(repeat.largest);
  }

  // Notes a segment that is kept out. Its source has published it in `round`.
  void SeeFarSource(uint64_t round) { newest_far_ = std::max(newest_far_, round); }

  // What a round has shown.
  enum class Finding : uint8_t { kCalm, kOwnJump, kOtherIsFar };
  // `largest`: the largest difference of the segments that were mixed.
  void EndRound(Finding finding, double largest) {
    // Each far snapshot counts once. Beside a slow source most rounds bring none, or an old one.
    if (finding == Finding::kOtherIsFar) {
      if (newest_far_ == 0 || std::exchange(counted_far_, newest_far_) < newest_far_) ++far_rounds_;
    } else if (finding == Finding::kOwnJump || largest > 0) {
      far_rounds_ = 0;
      newest_far_ = counted_far_ = 0;
    }
    quarantine_rounds_ =
        finding == Finding::kOwnJump ? kRoundsKeptOut : std::max(quarantine_rounds_, 1U) - 1;
    if (!is_quarantined()) alike_rounds_ = 0;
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
  // A source that has jumped itself looks alike until it is withheld.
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
  uint32_t far_rounds_ = 0;
  uint64_t newest_far_ = 0;   // of SeeFarSource; 0: none
  uint64_t counted_far_ = 0;  // the same, when far_rounds_ last grew
  uint32_t quarantine_rounds_ = 0;
  uint32_t alike_rounds_ = 0;
};

}  // namespace weightmesh::client
