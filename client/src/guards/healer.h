// Healer: replaces NaN and infinity in a replica's weights during a *consensus*, in which the
// replicas average with changing peers, round after round, until all have the same model. Averaging
// would keep such values. So each affected *segment* (slice of the model) is overwritten with a
// peer's finite one. Each consensus has its own Healer, which runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/weights/processor.h"

namespace weightmesh::client {

class Healer {
 public:
  // Call it after each averaging with a peer. `deliveries` has the peers' data, and `mixes` the
  // outcome of each segment. It overwrites the segments that are not finite, where a peer's has
  // arrived.
  Status Heal(Processor* processor, std::vector<Delivery> deliveries, std::span<SegmentMix> mixes,
              const Weights& weights);

  bool has_healed() const { return has_healed_; }
  // Whether a segment cannot be replaced, because for many rounds no peer had a finite one.
  bool CannotHeal(uint32_t peers) const {
    return mixes_without_help_ >= kRoundsWithoutHelpMax * peers;
  }

 private:
  // The number of replicas that have a finite copy of a segment doubles in each round. So after
  // this many rounds without one, no replica has any.
  static constexpr uint32_t kRoundsWithoutHelpMax = 32;

  bool has_healed_ = false;
  // How many calls of Heal in a row have found a segment that no peer could replace.
  uint32_t mixes_without_help_ = 0;
};

}  // namespace weightmesh::client
