// LocalHealth: how reliable this node's own probes are; Lifeguard's local health multiplier.
#pragma once

#include <algorithm>
#include <cstdint>

namespace weightmesh::swim {

// A score in [0, max); 0 is healthy. As in Lifeguard section III.A, it rises by one for a failed
// probe, for each missing nack, and when this node has to refute a suspicion of itself. It falls by
// one for an answered probe.
class LocalHealth {
 public:
  // REQUIRES: max >= 1; 1 keeps the score at 0.
  explicit LocalHealth(uint32_t max) : max_(max) {}

  void ProbeAnswered() { score_ -= score_ > 0 ? 1 : 0; }
  // `nacks_missed`: how many indirect probers sent neither an ack nor a nack.
  void ProbeFailed(uint32_t nacks_missed) { Raise(1 + nacks_missed); }
  void Refuted() { Raise(1); }
  // This process stood still for a while. The paper does not have this case.
  void Stalled() { Raise(1); }

  uint32_t score() const { return score_; }

 private:
  void Raise(uint32_t by) { score_ = std::min(score_ + by, max_ - 1); }

  const uint32_t max_;
  uint32_t score_ = 0;
};

}  // namespace weightmesh::swim
