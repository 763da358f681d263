// Healer: replaces NaN and infinity in the weights while the replicas agree on a model. One for
// each consensus. Used by the handle's thread.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/weights/processor.h"

namespace weightmesh::client {

class Healer {
 public:
  // Replaces segments that are not finite by the peers' segments that were just mixed, where there
  // are any.
  Status Heal(Processor* processor, std::vector<Delivery> deliveries, std::span<SegmentMix> mixes,
              const Weights& weights);

  bool has_healed() const { return has_healed_; }
  // Whether a segment cannot be replaced, because for many rounds no peer had a finite one.
  bool CannotHeal(uint32_t peers) const {
    return mixes_without_help_ >= kRoundsWithoutHelpMax * peers;
  }

 private:
  // In each round, another replica reads a finite segment. So the number of replicas that have it
  // doubles, and after 32 rounds every replica has it.
  static constexpr uint32_t kRoundsWithoutHelpMax = 32;

  bool has_healed_ = false;
  // Mixes in a row in which a segment was not finite and its peer had no finite one.
  uint32_t mixes_without_help_ = 0;
};

}  // namespace weightmesh::client
