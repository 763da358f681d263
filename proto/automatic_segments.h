// How a model is cut if the trainer leaves that to the library.
#pragma once

#include <algorithm>
#include <cstdint>

#include "proto/arena_layout.h"

namespace weightmesh {

// The number of segments for WEIGHTMESH_SEGMENTS_AUTO. Small segments show the progress of a slow
// link, and spread evenly over the sources; each costs a few messages. The result of a run depends
// on this number, so it follows from the model alone.
constexpr uint64_t AutomaticSegments(WireFormat wire, uint64_t parameters) {
  constexpr uint64_t kSegmentBytes = 128 << 10;
  return std::min(parameters,
                  std::clamp<uint64_t>(WireBytes(wire, parameters) / kSegmentBytes, 18, 1024));
}

// The same for one fragment of `parameters`. The fragments already cross over, so a small one has
// few segments, whose padding costs little.
constexpr uint64_t AutomaticFragmentSegments(WireFormat wire, uint64_t parameters) {
  constexpr uint64_t kSegmentBytesMin = 16 << 10;
  return std::clamp<uint64_t>(WireBytes(wire, parameters) / kSegmentBytesMin, 1,
                              AutomaticSegments(wire, parameters));
}

}  // namespace weightmesh
