// The blocks of a snapshot, and the pieces of tensors in them. Plain data for the kernels on a GPU;
// the passes on the CPU read the same tables.
#pragma once

#include <cstdint>

namespace weightmesh::gpu {

// A run of parameters of one tensor inside a block.
struct Piece {
  uint64_t offset;  // of the first parameter, from the start of the tensor
  uint32_t tensor;
  uint32_t first;       // number of the first parameter in the block
  uint32_t range;       // int8: number of its range in the block
  uint32_t parameters;  // at least 1; in int8 at most 4,096
};

// A block of a segment. One CUDA block works on it.
struct Block {
  uint64_t first;     // number of its first parameter in the snapshot
  uint64_t data;      // offset of its wire data in a slot or inbox buffer, in bytes
  uint64_t checksum;  // offset of its checksum
  uint32_t segment;
  uint32_t index;       // in the segment; says the seed of the checksum
  uint32_t parameters;  // may be 0 at the end of a short fragment
  uint32_t bytes;       // of the wire data with its padding: a multiple of 1,024, at most 65,536
  // If the run does not stream.
  uint32_t first_piece;
  uint32_t pieces;
  // If it streams.
  uint32_t headers;  // offset of the first RangeHeader from `data`; only with 8 bits or fewer
  uint32_t first_range;
  uint32_t ranges;
};

}  // namespace weightmesh::gpu
