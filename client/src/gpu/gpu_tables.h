// Tables that describe the model to the kernels. Pure.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/weights/segment_passes.h"
#include "cuda/kernels/kernel_tables.h"

namespace weightmesh::client {

struct GpuTables {
  std::vector<gpu::Block> blocks;
  std::vector<gpu::Piece> pieces;
};

// For a launch that publishes the segment, or that reads it from the snapshot at `peer`.
gpu::Segment MakeSegmentRow(const SegmentPlace& place, const SealKey& key,
                            const std::byte* peer = nullptr);

// The blocks of which DigestWeights hashes the tensors, in order. All belong to segment 0.
GpuTables MakeDigestTables(const std::vector<uint64_t>& tensor_parameters);

// Consecutive segments on which one launch works.
struct SegmentWindow {
  size_t first = 0;
  size_t end = 0;
  size_t first_block = 0;  // in PieceMap::blocks
  size_t blocks = 0;
  uint64_t offset = 0;  // in a snapshot
  uint64_t bytes = 0;
};

// Cuts a snapshot into windows of at most `bytes_max` bytes. A larger segment is a window by
// itself.
std::vector<SegmentWindow> CutIntoWindows(const ArenaLayout& arena, uint64_t bytes_max);

// The blocks with offsets that count from the start of their window.
std::vector<gpu::Block> WithinWindows(std::vector<gpu::Block> blocks,
                                      const std::vector<SegmentWindow>& windows);

}  // namespace weightmesh::client
