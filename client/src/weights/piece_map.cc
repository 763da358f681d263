// Builds the PieceMap in one pass over the tensors and the blocks.
#include "client/src/weights/piece_map.h"

#include <algorithm>
#include <cassert>
#include <span>

namespace weightmesh::client {
namespace {

// Gives each piece of an int8 block a range of its own. If there is too little room, neighbours
// share one.
void NumberRanges(std::span<Piece> pieces, uint64_t room) {
  const uint64_t ranges = std::min<uint64_t>(pieces.size(), room);
  for (uint64_t i = 0; i < pieces.size(); ++i) {
    pieces[i].range = static_cast<uint32_t>(i * ranges / pieces.size());
  }
}

}  // namespace

std::vector<Block> CutIntoBlocks(const ArenaLayout& layout, WireFormat wire, uint64_t parameters) {
  std::vector<Block> blocks;
  const uint64_t whole = BlockParameters(wire);
  for (uint32_t segment = 0; segment < layout.segments.size(); ++segment) {
    const SegmentPlace& place = layout.segments[segment];
    const uint64_t end = std::min(parameters, place.first_parameter + place.parameters);
    for (uint32_t index = 0; index < place.blocks; ++index) {
      Block& block = blocks.emplace_back();
      block.first = std::min(end, place.first_parameter + index * whole);
      block.data = place.offset + index * kBlockBytes;
      block.checksum = place.seal_offset + 8 * (1 + uint64_t{index});
      block.segment = segment;
      block.index = index;
      block.parameters = static_cast<uint32_t>(std::min(whole, end - block.first));
      block.bytes = static_cast<uint32_t>(place.BlockBytes(index));
    }
  }
  return blocks;
}

std::span<const Block> PieceMap::BlocksOf(size_t segment) const {
  return {std::ranges::lower_bound(blocks_, segment, {}, &Block::segment),
          std::ranges::upper_bound(blocks_, segment, {}, &Block::segment)};
}

PieceMap::PieceMap(const std::vector<uint64_t>& tensor_parameters, const ArenaLayout& layout,
                   WireFormat wire)
    : blocks_(CutIntoBlocks(layout, wire)) {
  const bool has_ranges = wire == WireFormat::kInt8;
  const uint64_t piece_parameters = has_ranges ? kInt8RangeParameters : BlockParameters(wire);
  uint32_t tensor = 0;
  uint64_t offset = 0;
  for (Block& block : blocks_) {
    block.first_piece = static_cast<uint32_t>(pieces_.size());
    for (uint32_t first = 0; first < block.parameters;) {
      assert(tensor < tensor_parameters.size());
      const auto taken = static_cast<uint32_t>(std::min<uint64_t>(
          {block.parameters - first, tensor_parameters[tensor] - offset, piece_parameters}));
      if (taken > 0) pieces_.push_back({offset, tensor, first, 0, taken});
      offset += taken;
      first += taken;
      if (offset == tensor_parameters[tensor]) {
        ++tensor;
        offset = 0;
      }
    }
    block.pieces = static_cast<uint32_t>(pieces_.size()) - block.first_piece;
    if (!has_ranges) continue;
    NumberRanges(std::span(pieces_).last(block.pieces),
                 Int8RangesRoom(block.parameters, block.bytes));
  }
  assert(std::count(tensor_parameters.begin() + tensor, tensor_parameters.end(), 0u) ==
         static_cast<ptrdiff_t>(tensor_parameters.size() - tensor));
}

}  // namespace weightmesh::client
