// FragmentPlan: the blocks, ranges and pieces that make up a fragment. Pure; immutable.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/weights/streamer.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

// The bits of one parameter on the wire.
constexpr uint32_t WireBits(WireFormat wire) {
  if (IsModulo(wire)) return wire == WireFormat::kMod4 ? 4 : 8;
  return 8 * static_cast<uint32_t>(WireBytesPerParameter(wire));
}

// All tables are in the order of the flattened model.
struct FragmentPlan {
  uint64_t begin = 0;               // number of its first parameter in the model
  std::vector<StreamBlock> blocks;  // all that the arena has, so equally many in each fragment
  std::vector<StreamRange> ranges;
  std::vector<StreamPiece> pieces;
  uint32_t first_stretch = 0;
  uint32_t end_stretch = 0;

  std::span<const StreamPiece> PiecesOf(const StreamRange& range) const {
    return {pieces.data() + range.first_piece, range.pieces};
  }
};

// One plan for each fragment.
std::vector<FragmentPlan> PlanFragments(const FragmentedModel& model);

}  // namespace weightmesh::client
