// FragmentPlan: the immutable tables that say which parts of which tensors make up one fragment of
// the model, and where their quantized values lie in the snapshot. The CPU and GPU loops read the
// same tables.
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
  uint64_t begin = 0;         // number of its first parameter in the model
  std::vector<Block> blocks;  // all that the arena has, so equally many in each fragment
  std::vector<StreamRange> ranges;
  std::vector<StreamPiece> pieces;
  std::vector<StreamPart> parts;
  uint32_t first_stretch = 0;
  uint32_t end_stretch = 0;

  std::span<const StreamPiece> PiecesOf(const StreamRange& range) const {
    return {pieces.data() + range.first_piece, range.pieces};
  }
};

std::vector<StreamPart> PartsOf(const FragmentedModel& model, uint32_t fragment);
// The number of the samples of all parts of one fragment.
size_t CountSamples(std::span<const StreamPart> parts);
// Copies the samples of `parameters` values in host memory.
void CopySamples(const float* values, uint64_t parameters, float* samples);

// One plan for each fragment.
std::vector<FragmentPlan> PlanFragments(const FragmentedModel& model);

}  // namespace weightmesh::client
