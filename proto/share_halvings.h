// In gossip, a replica on a slow link takes part in only one of 2^halvings exchanges, so that it
// does not delay the others. That fraction is its *share*. Such a replica drifts further from the
// others between its exchanges, and the trainer's arithmetic must allow for that. So the daemon
// tells the trainer these numbers with each *pull*, the fetch of a slice of a peer's weights. Plain
// data.
#pragma once

#include <cstdint>

namespace weightmesh {

// The smallest share is 1/32. With less, a replica would drift too far from the others.
constexpr uint32_t kHalvingsMax = 5;

// The halvings of the replicas that one pull concerns. All are 0 in a run with equal shares.
struct PullHalvings {
  uint8_t own = 0;     // of this replica
  uint8_t source = 0;  // of the peer that the weights came from
  // Of the peer that will pull this slice from this replica in the next round. It is set only for
  // the formats mod8 and mod4, which need a wider range for a reader that has drifted further.
  uint8_t next_reader = 0;
};

}  // namespace weightmesh
