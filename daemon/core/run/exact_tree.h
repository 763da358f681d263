// The tree of an exact mean: n replicas get their mean by 2(n - 1) transfers of each segment, as
// in a ring all-reduce. Pure.
//
// The replicas are halved again and again: between sites first, then within each site. Each half
// has one *holder* of each segment. On the way up, the holder of two halves pulls from the holder
// of the other half, and weighs both values by the sizes of the halves. On the way down the result
// is copied along the same edges. With one site that takes 2·ceil(log2 n) rounds.
//
// A source does not change a segment from the round in which it is pulled until the result comes.
// So any later snapshot will do for a pull, and no replica has to wait for its readers.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/types/span.h"

namespace weightmesh {

// What one replica does in one round.
struct TreeRound {
  std::vector<uint32_t> sources;  // by segment; the replica itself means nobody
  double alpha = 0;               // the mixing weight of each pull
  bool copies = false;            // alpha is 1, as on the way down
};

// The rounds of the replica `own`. Replicas are indexes into `sites`, and those with equal values
// share a site. All replicas get the same number of rounds. With at least 18 equal segments no
// replica sends more than 2.2 models. The replicas in `receivers` get the mean of the others, if
// there are any. Those in `slow` hold nothing for others, so each sends and receives one model, if
// at most half of its site is slow. REQUIRES: own < sites.size(); both lists are sorted.
std::vector<TreeRound> PlanExactTree(absl::Span<const uint64_t> sites,
                                     absl::Span<const uint64_t> segment_bytes, uint32_t own,
                                     absl::Span<const uint32_t> receivers = {},
                                     absl::Span<const uint32_t> slow = {});

}  // namespace weightmesh
