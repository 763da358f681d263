// The tables that map a model's tensors to the memory in which its weights are exchanged. The CUDA
// kernels and the CPU loops that encode and average weights both read them. Plain data.
//
// A *snapshot* is a copy of the weights in the *wire* format in which they are sent, such as bf16
// or int8. It is cut into *segments*, which travel as units, and each segment into *blocks* of at
// most 64 KiB with one checksum. A block may span several tensors, and a *piece* is the part of one
// tensor in it. Formats of 8 bits or fewer have a scale for each *range* of a block.
#pragma once

#include <cstdint>

namespace weightmesh::gpu {

// Consecutive parameters of one tensor inside a block.
struct Piece {
  uint64_t offset;      // of the first parameter, from the start of the tensor
  uint32_t tensor;      // its index in the model
  uint32_t first;       // the index of the first parameter within the block
  uint32_t range;       // only in int8: the index of its range within the block
  uint32_t parameters;  // at least 1; in int8 at most 4,096
};

// A block of a segment. One CUDA block works on it.
struct Block {
  uint64_t first;     // the index of its first parameter in the snapshot
  uint64_t data;      // the byte offset of its data in a buffer for a snapshot
  uint64_t checksum;  // likewise, of its checksum
  uint32_t segment;
  uint32_t index;       // within the segment; it seeds the checksum
  uint32_t parameters;  // may be 0 at the end of a short snapshot
  uint32_t bytes;       // of the wire data with its padding: a multiple of 1,024, at most 65,536
  // If the run exchanges the whole model in each round: the block's rows in the table of Piece.
  uint32_t first_piece;
  uint32_t pieces;
  // If it exchanges one fragment in each round: the block's rows in the table of StreamRange
  // (stream_step.h).
  uint32_t headers;  // offset of the ranges' headers from `data`; only with 8 bits or fewer
  uint32_t first_range;
  uint32_t ranges;
};

}  // namespace weightmesh::gpu
