// The finite-time graph of a consensus: n replicas reach their exact mean in ceil(log2 n) steps,
// with at most one pull of each segment in a step. Pure.
//
// The ranks are halved again and again, and each step joins two halves. All replicas of a half
// already hold the mean of that half. So a replica pulls from any replica of the other half, and
// weighs both values by the sizes of the halves.
//
// For n = 2^k this is the one-peer hypercube. Base-2 graphs (arXiv 2305.11420) need up to twice as
// many steps for other n, because they only exchange in pairs. Here one half may have a replica
// more, and then one replica of the other half is read twice.
#pragma once

#include <array>
#include <cstdint>

#include "daemon/core/base/ids.h"

namespace weightmesh {

// What one replica does with one segment in one step. Its own rank means nobody.
struct ExactPartners {
  uint32_t source = 0;
  std::array<uint32_t, 2> sinks{};
  double alpha = 0;  // the mixing weight; the same for all segments
};

// REQUIRES: replicas >= 1.
uint32_t ExactSteps(uint32_t replicas);

// Each segment has other partners, so that all links share the load.
// REQUIRES: step < ExactSteps(replicas), rank < replicas.
ExactPartners ExactPartnersOf(uint32_t replicas, uint32_t step, SegmentId segment, uint32_t rank);

}  // namespace weightmesh
