// Streamer: the interface for the arithmetic of a run that *streams*, which means that it syncs one
// fragment of the model per round (proto/arena_layout.h). There is one for the CPU and one for
// GPUs. It runs on the trainer's thread, and fails as a Processor does.
//
// It keeps two buffers in fp32: y, the fragment as it was published, and s, the outer buffer of the
// whole model. With x the trainer's weights and Q the wire's rounding, a round computes
//
//   w = y + alpha · sum over the peers that arrived of (Q(y_peer) - Q(y))
//   e = w - s;   s += rate · e;   x = w + lead · e,   or   x += (w + lead · e) - y
//
// StepWeight has the exceptions: pruned weights, and the limits of OuterStep.
//
// In a segment that is exchanged with a *distant* replica, s += w - y comes first, so this pull
// gets no gain. Such a replica has a smaller share, and has been alone for long. Its pull is large
// and coarsely rounded, and as momentum it would cost more than the replica's training brings.
//
// A running statistic has no outer step: s = w, and x += w - y, but only as far as x stays between
// its old value and w. Its w lies between y and the peers' values.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "client/src/base/status.h"
#include "client/src/weights/processor.h"
#include "proto/arena_layout.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

// Immutable after the attach.
struct FragmentedModel {
  std::vector<uint64_t> tensor_parameters;  // of each tensor; 0: tied to an earlier one
  std::vector<bool> is_statistic;           // of each tensor
  uint64_t parameters = 0;
  uint32_t fragments = 1;
  WireFormat wire = WireFormat::kFp32;
  ArenaLayout arena;  // its segments hold FragmentParameters(parameters, fragments) parameters

  uint64_t BeginOf(uint32_t fragment) const {
    return FragmentBegin(parameters, fragments, fragment);
  }
};

using weightmesh::OuterStep;

// Of the values of one tensor in a published fragment.
struct TensorMeasure {
  float low = kLargestFp32;
  float high = -kLargestFp32;
  float move = 0;  // the largest |y - s|
};

// How far a fragment is from its outer buffer.
struct Move {
  bool is_finite = true;  // also of the running statistics
  double squared = 0;     // an estimate of the sum of (y - s)², without running statistics
  // By tensor. Valid until the next publish.
  std::span<const TensorMeasure> tensors;
};

// Of one round. A modulo wire checks a few thousand parameters at a time.
struct ReachCount {
  uint64_t parameters = 0;    // that have arrived intact, from all peers
  uint64_t out_of_reach = 0;  // of these; they were not mixed
};

class Streamer {
 public:
  virtual ~Streamer() = default;

  // s = x for the whole model. It comes first, and after every change of the weights that was no
  // training.
  virtual Status Restart(const Weights& weights) = 0;
  // x = s for the whole model.
  virtual Status Restore(const Weights& weights) = 0;
  // s, in host memory and in the order of the flattened model. A caller may write into it, and then
  // calls Restore or Restart.
  virtual float* outer_buffer() = 0;

  // Replicas with at least so many halvings are distant; at first none is.
  virtual void SetDistantHalvings(uint32_t halvings) = 0;

  // Sets y to the fragment's weights, and writes all its segments into the slot at `slot`.
  // `key.segment` does not matter. It may be called again for the same fragment, without Apply.
  virtual Status Publish(uint32_t fragment, const SealKey& key, const Weights& weights,
                         std::byte* slot, Move* move) = 0;

  // Copies the samples of the parts of the last published fragment from the weights to `samples`.
  virtual Status Sample(const Weights& weights, float* samples) = 0;

  // Ends the round of the last Publish by the formulas above, also where nothing has arrived. Row
  // nth · segments + segment of both spans belongs to the nth peer of a segment. The results of
  // rows with a snapshot are as those of Processor::Mix; to be out of reach is no failure.
  // `outer` has an element for each tensor.
  virtual Status Apply(std::span<const Delivery> deliveries, float alpha,
                       std::span<const OuterStep> outer, const Weights& weights,
                       std::span<SegmentMix> results, ReachCount* reach) = 0;
};

}  // namespace weightmesh::client
