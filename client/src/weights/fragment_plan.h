// FragmentPlan: the immutable tables that say which parts of which tensors make up one *fragment*
// of the model, and where their quantized values lie in the buffer that peers read. A run with
// fragments syncs one of them per round. The CPU and GPU loops read the same tables.
//
// Terms:
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - A *stretch* is the part of one tensor in one segment. A modulo wire chooses its reach for each
//   stretch.
// - A *part* is the part of one tensor in the whole fragment. The outer optimizer judges each part
//   by a few hundred *samples* of its values.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/weights/streamer.h"
#include "cuda/arithmetic/stream_step.h"

namespace weightmesh::client {

// The bits of one parameter on the wire.
constexpr uint32_t WireBits(WireFormat wire) {
  if (IsModulo(wire)) return wire == WireFormat::kMod4 ? 4 : 8;
  return 8 * static_cast<uint32_t>(WireBytesPerParameter(wire));
}

// All tables are in the order of the flattened model.
struct FragmentPlan {
  uint64_t begin = 0;         // the index of its first parameter in the model
  std::vector<Block> blocks;  // every fragment has equally many, and the last may be empty
  std::vector<StreamRange> ranges;
  std::vector<StreamPiece> pieces;
  std::vector<StreamPart> parts;
  uint32_t first_stretch = 0;  // stretches are numbered through the whole model
  uint32_t end_stretch = 0;

  std::span<const StreamPiece> PiecesOf(const StreamRange& range) const {
    return {pieces.data() + range.first_piece, range.pieces};
  }
};

// The parts of one fragment. Buffers such as running means have none, as they get no outer step.
std::vector<StreamPart> PartsOf(const FragmentedModel& model, uint32_t fragment);
// The number of the samples of all parts of one fragment.
size_t CountSamples(std::span<const StreamPart> parts);
// Copies the samples of a part with that many `parameters`, which is in host memory.
void CopySamples(const float* values, uint64_t parameters, float* samples);

// One plan for each fragment.
std::vector<FragmentPlan> PlanFragments(const FragmentedModel& model);

}  // namespace weightmesh::client
