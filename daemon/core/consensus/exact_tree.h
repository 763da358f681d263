// Plans the reduction tree by which n replicas compute the exact mean of their weights. It takes
// 2(n - 1) transfers of each segment (a slice of the model), as a ring all-reduce does. Each
// replica's daemon plans its own part, and runs it as a series of rounds. In a round a replica
// *pulls* segments from others and mixes them in: own += alpha * (pulled - own).
//
// The replicas are halved again and again: between sites (groups of machines that share an uplink)
// first, then within each site. Each half has one *holder* of each segment. On the way up, the
// holder of two halves pulls from the holder of the other half, and weighs both values by the sizes
// of the halves. On the way down the result is copied along the same edges. With one site that
// takes 2·ceil(log2 n) rounds.
//
// A source does not change a segment from the round in which it is pulled until the result comes.
// So a pull may read any later copy of the source's weights, and no replica has to wait for its
// readers.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/types/span.h"

namespace weightmesh {

// What one replica does in one round.
struct TreeRound {
  std::vector<uint32_t> sources;  // by segment: whom to pull from; itself means nobody
  double alpha = 0;               // the mixing weight of each pull
  bool copies = false;            // alpha is 1, as on the way down
};

// Returns the rounds of the replica `own`. All replicas get the same number of rounds. With at
// least 18 equal segments no replica sends more than 2.2 times the model's size.
//
// - `sites` has one value for each replica, and replicas with equal values share a site. All other
//   arguments name a replica by its index there.
// - The replicas in `receivers` contribute nothing, and get the mean of the others. If all are
//   listed, all contribute.
// - The replicas in `slow` hold nothing for others. Each then sends and receives the model once,
//   provided that at most half of its site is slow.
//
// REQUIRES: own < sites.size(); `receivers` and `slow` are sorted.
std::vector<TreeRound> PlanExactTree(absl::Span<const uint64_t> sites,
                                     absl::Span<const uint64_t> segment_bytes, uint32_t own,
                                     absl::Span<const uint32_t> receivers = {},
                                     absl::Span<const uint32_t> slow = {});

}  // namespace weightmesh
