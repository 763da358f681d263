// Chooses into how many *segments* a model is cut, if the trainer leaves that to the library. A
// segment is a slice of the model that travels as a unit. In gossip each one is exchanged with its
// own random peer. The result of a run depends on this number, so it follows only from the model's
// size and the `wire`, the number format in which weights are sent.
#pragma once

#include <algorithm>
#include <cstdint>

#include "proto/arena_layout.h"

namespace weightmesh {

// The number of segments for WEIGHTMESH_SEGMENTS_AUTO: one for about every 128 KiB. Small segments
// show the progress of a slow link, and spread evenly over the peers, but each costs a few
// messages.
constexpr uint64_t AutomaticSegments(WireFormat wire, uint64_t parameters) {
  constexpr uint64_t kSegmentBytes = 128 << 10;
  // With at least 18 segments, an exact mean spreads its load evenly
  // (daemon/core/consensus/exact_tree.h).
  constexpr uint64_t kSegmentsMin = 18;
  constexpr uint64_t kSegmentsMax = 1024;
  const uint64_t by_size = WireBytes(wire, parameters) / kSegmentBytes;
  return std::min(parameters, std::clamp<uint64_t>(by_size, kSegmentsMin, kSegmentsMax));
}

// The same for a model that is exchanged in *fragments*, one in each round. `parameters` is the
// size of one fragment. Different fragments already go to different peers, so a small one needs
// only few segments, and wastes less on their padding.
constexpr uint64_t AutomaticFragmentSegments(WireFormat wire, uint64_t parameters) {
  constexpr uint64_t kSegmentBytesMin = 16 << 10;
  return std::clamp<uint64_t>(WireBytes(wire, parameters) / kSegmentBytesMin, 1,
                              AutomaticSegments(wire, parameters));
}

}  // namespace weightmesh
