// JumpGuard: tells a jump of one replica's weights, as after a bad batch, from the usual distance
// between replicas; pure.
//
// A large distance alone proves nothing: the halves of a partition come apart, too. So the replica
// whose own step explains the distance takes the others' weights. The others leave such segments
// out for kRoundsKeptOut rounds. A distance that is still there then is real, and is mixed.
#pragma once

#include <algorithm>
#include <cstdint>

namespace weightmesh::client {

// What was wrong with the weights of a round.
enum class Ailment : uint8_t { kNone, kNotFinite, kJumped, kOtherIsFar };

class JumpGuard {
 public:
  static constexpr uint32_t kRoundsKeptOut = 2;

  // A round is published `stride` steps after the one before. More steps lead further apart.
  void BeginRound(uint64_t stride) {
    if (stride == 0) return;
    const double longer = static_cast<double>(stride) / static_cast<double>(stride_);
    usual_ *= longer > 1 ? longer * longer : kDecay;
    stride_ = stride;
  }

  // Whether a segment with this sum of squared differences is far beyond the usual. NaN is, too.
  bool IsFar(double difference) const {
    const bool is_known = rounds_seen_ >= kRoundsSeenMin && usual_ > 0;
    return is_known && far_rounds_ < kRoundsKeptOut && !(difference <= kFactorSquared * usual_);
  }
  // Whether a replica that has moved so far since its last round has caused that distance. If both
  // sides have moved alike, each explains about half of it.
  static bool Explains(double own_move, double difference) { return own_move >= 0.8 * difference; }

  // What a round has shown.
  enum class Finding : uint8_t { kCalm, kOwnJump, kOtherIsFar };
  // `largest`: the largest difference of the segments that were mixed.
  void EndRound(Finding finding, double largest) {
    far_rounds_ = finding == Finding::kOtherIsFar ? far_rounds_ + 1 : 0;
    sick_rounds_ = finding == Finding::kOwnJump ? kRoundsKeptOut : std::max(sick_rounds_, 1U) - 1;
    if (finding != Finding::kCalm || !(largest > 0)) return;
    usual_ = std::max(usual_, largest);
    rounds_seen_ = std::min(rounds_seen_ + 1, kRoundsSeenMin);
  }

  // The replica has jumped lately, and its optimizer's momentum may repeat that.
  bool is_sick() const { return sick_rounds_ > 0; }

 private:
  static constexpr double kFactorSquared = 100.0 * 100.0;
  static constexpr double kDecay = 0.99;
  static constexpr uint32_t kRoundsSeenMin = 3;

  double usual_ = 0;  // the largest difference of a segment; old ones count less
  uint64_t stride_ = 1;
  uint32_t rounds_seen_ = 0;
  uint32_t far_rounds_ = 0;
  uint32_t sick_rounds_ = 0;
};

}  // namespace weightmesh::client
