// StreamCall: the one argument of the CUDA kernels in stream_publish.h and stream_apply.h. They
// serve a run that sends one *fragment* of the model per sync round. It is plain data, which the
// client library fills in.
//
// Terms:
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - A *part* is the part of one tensor in the whole fragment.
// - The *wire* is the number format on the network. The *modulo* wires (mod8, mod4) send only the
//   low bits of each quantized weight.
#pragma once

#include <cstdint>
#include <initializer_list>

#include "cuda/arithmetic/stream_step.h"
#include "cuda/kernels/kernel_tables.h"

namespace weightmesh::gpu {

// The threads of a CUDA block that works on one piece or range. One that works on a Block has
// kThreads.
constexpr uint32_t kRangeThreads = 128;
// The most peers that one round averages with.
constexpr uint32_t kStreamPeersMax = 4;

// All pointers are addresses that kernels can use.
struct StreamCall {
  // The tables that describe the current fragment.
  const Block* blocks;
  const StreamRange* ranges;
  const StreamPiece* pieces;
  float* const* tensors;   // by tensor: the trainer's weights
  const OuterStep* outer;  // by tensor: the outer optimizer's rate, momentum and bounds
  const StreamPart* parts;
  float* samples;  // output: a few hundred weights of each part
  // At [peer · segments + segment]: where that data is, and its checksum's seed. When the replica
  // sends its own fragment, there are only `segments` of these.
  Segment* rows;
  PieceMeasure* measures;        // output, by piece: its extremes, and its distance from `s`
  OwnRange* own_ranges;          // by range: this replica's quantization header
  RangeComparison* comparisons;  // output, at [range · peers + peer]: usable or not, and how far
  uint32_t* blocks_bad;          // output, at [block · peers + peer]: 1 for a wrong checksum
  float* y;                      // the fragment's weights as they were sent
  float* s;                      // the outer optimizer's buffer, from the fragment's start on
  uint8_t* slot;                 // output: the encoded fragment, where the peers read it
  uint32_t segments;
  uint32_t peers;
  uint32_t bits;  // per weight on the wire
  uint32_t is_modulo;
  StepFactors factors;  // the weight of a peer in the average
};

}  // namespace weightmesh::gpu
