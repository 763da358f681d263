// A replica on a slow link takes part in only one of 2^halvings gossip exchanges, which is its
// *share*. The daemon tells the trainer these numbers with each pull, because the mixing depends on
// them. Plain data.
#pragma once

#include <cstdint>

namespace weightmesh {

// With a smaller share a replica would drift too far from the others.
constexpr uint32_t kHalvingsMax = 5;

// What a trainer learns with each pull. All are 0 in a run with equal shares.
struct PullHalvings {
  uint8_t own = 0;
  uint8_t source = 0;
  // Of the sink in the same row of the next round; only with a modulo wire.
  uint8_t next_reader = 0;
};

}  // namespace weightmesh
