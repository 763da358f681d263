// Builds the tables in one pass over the blocks.
#include "client/src/gpu/gpu_tables.h"

#include <algorithm>

namespace weightmesh::client {

GpuTables MakeDigestTables(const std::vector<uint64_t>& tensor_parameters) {
  GpuTables tables;
  constexpr uint64_t kBlockParameters = kBlockBytes / sizeof(float);
  for (uint32_t tensor = 0; tensor < tensor_parameters.size(); ++tensor) {
    for (uint64_t offset = 0; offset < tensor_parameters[tensor]; offset += kBlockParameters) {
      gpu::Block block = {};
      block.parameters =
          static_cast<uint32_t>(std::min(kBlockParameters, tensor_parameters[tensor] - offset));
      block.bytes = static_cast<uint32_t>(AlignUp(block.parameters * sizeof(float), kPaddingBytes));
      block.first_piece = static_cast<uint32_t>(tables.pieces.size());
      block.pieces = 1;
      tables.pieces.push_back({offset, tensor, 0, 0, block.parameters});
      tables.blocks.push_back(block);
    }
  }
  return tables;
}

std::vector<SegmentWindow> CutIntoWindows(const ArenaLayout& arena, uint64_t bytes_max) {
  std::vector<SegmentWindow> windows;
  size_t blocks = 0;
  for (size_t k = 0; k < arena.segments.size(); ++k) {
    const SegmentPlace& place = arena.segments[k];
    const uint64_t end = AlignUp(place.offset + place.total_bytes, kSegmentAlignment);
    if (windows.empty() || end - windows.back().offset > bytes_max) {
      windows.push_back({.first = k, .first_block = blocks, .offset = place.offset});
    }
    blocks += place.blocks;
    SegmentWindow& window = windows.back();
    window.end = k + 1;
    window.blocks = blocks - window.first_block;
    window.bytes = end - window.offset;
  }
  return windows;
}

std::vector<gpu::Block> WithinWindows(std::vector<gpu::Block> blocks,
                                      const std::vector<SegmentWindow>& windows) {
  for (const SegmentWindow& window : windows) {
    for (size_t k = window.first_block; k < window.first_block + window.blocks; ++k) {
      blocks[k].data -= window.offset;
      blocks[k].checksum -= window.offset;
    }
  }
  return blocks;
}

gpu::Segment MakeSegmentRow(const SegmentPlace& place, const SealKey& key, const std::byte* peer) {
  gpu::Segment row = {};
  row.seed = SegmentSeed(key);
  row.seal = place.seal_offset;
  row.seal_word = MakeSealWord(key, 0);
  row.peer = reinterpret_cast<const uint8_t*>(peer);
  row.blocks = static_cast<uint32_t>(place.blocks);
  return row;
}

}  // namespace weightmesh::client
