// The argument of the kernels for a run that streams (stream_publish.h, stream_apply.h). Plain
// data; the client library fills it in.
#pragma once

#include <cstdint>
#include <initializer_list>

#include "cuda/kernel_tables.h"
#include "proto/stream_step.h"

namespace weightmesh::gpu {

// Of a CUDA block that works on a piece or a range. One that works on a Block has kThreads.
constexpr uint32_t kRangeThreads = 128;
constexpr uint32_t kStreamPeersMax = 4;

// All addresses are those for kernels. The tables are those of client/src/weights/stream_ledger.h.
struct StreamCall {
  const Block* blocks;
  const StreamRange* ranges;
  const StreamPiece* pieces;
  float* const* tensors;
  const OuterStep* outer;  // of each tensor
  const StreamPart* parts;
  float* samples;
  Segment* rows;  // element nth · segments + segment; a publish has only the first `segments`
  PieceMeasure* measures;
  OwnRange* own_ranges;
  RangeComparison* comparisons;
  uint32_t* blocks_bad;
  float* y;
  float* s;  // of the fragment's first parameter; in host memory
  uint8_t* slot;
  uint32_t segments;
  uint32_t peers;
  uint32_t bits;  // of a parameter on the wire
  uint32_t is_modulo;
  StepFactors factors;
};

}  // namespace weightmesh::gpu
