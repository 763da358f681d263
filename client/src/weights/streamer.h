// Streamer: the interface for the arithmetic of a run that syncs one *fragment* of the model per
// round, as in streaming DiLoCo. Publish writes a fragment into shared memory in the *wire* format,
// the daemon fetches the peers' fragments while the training continues, and Apply averages them in.
// There is one implementation for the CPU and one for GPUs. It runs on the trainer's thread. Only a
// GPU can fail, with GPU_FAILED.
//
// It keeps two buffers in fp32: y, the fragment as it was published, and s, the *outer buffer* of
// the whole model, which is the outer optimizer's state. With x the trainer's weights, Q the wire's
// rounding, and `rate` and `lead` from the tensor's OuterStep, a round computes
//
//   w = y + alpha · sum over the peers that arrived of (Q(y_peer) - Q(y))
//   e = w - s;   s += rate · e;   x = w + lead · e,   or   x += (w + lead · e) - y
//
// The first form of x discards the steps taken since the publish, and the second keeps them. There
// are three exceptions:
// - Pruned weights stay 0, and OuterStep can set bounds (see StepWeight in
// cuda/arithmetic/stream_step.h).
// - A replica on a slow link takes part in only 1 of 2^h rounds, and h is its number of *halvings*.
//   One with many is *distant*. The step towards it is large and coarsely rounded, and would do
//   harm as momentum. So in data exchanged with it, s += w - y comes first.
// - A *statistic*, such as a running variance, has no outer step: s = w, and x += w - y, but only
//   as far as x stays between its old value and w. Its w lies between y and the peers' values.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "client/src/base/status.h"
#include "client/src/weights/processor.h"
#include "cuda/arithmetic/stream_step.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

// The model's shape and its division into fragments. It never changes.
struct FragmentedModel {
  std::vector<uint64_t> tensor_parameters;  // of each tensor; 0: tied to an earlier one
  std::vector<bool> is_statistic;           // of each tensor
  uint64_t parameters = 0;
  uint32_t fragments = 1;
  WireFormat wire = WireFormat::kFp32;
  ArenaLayout arena;  // where the *segments* (slices) of one fragment lie in shared memory

  uint64_t BeginOf(uint32_t fragment) const {
    return FragmentBegin(parameters, fragments, fragment);
  }
};

using weightmesh::OuterStep;

// The extremes of one tensor's values in a published fragment.
struct TensorMeasure {
  float low = kLargestFp32;
  float high = -kLargestFp32;
  float move = 0;  // the largest |y - s|
};

// How far a fragment is from its outer buffer.
struct Move {
  bool is_finite = true;  // including the statistics
  double squared = 0;     // an estimate of the sum of (y - s)², without the statistics
  // By tensor. Valid until the next publish.
  std::span<const TensorMeasure> tensors;
};

// The wires mod4 and mod8 send only the low bits of each weight. A peer's values are *out of reach*
// if they are too far from this replica's to be decoded. These are the counts of one round.
struct ReachCount {
  uint64_t parameters = 0;    // that have arrived intact, from all peers
  uint64_t out_of_reach = 0;  // those of them that could not be decoded, and were skipped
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

  // Sets y to the fragment's weights, and writes all its segments into the shared buffer `slot`.
  // `key` names the replica and the round, and its `segment` is ignored. It may be called again for
  // the same fragment, without Apply.
  virtual Status Publish(uint32_t fragment, const SealKey& key, const Weights& weights,
                         std::byte* slot, Move* move) = 0;

  // Copies a few hundred current weights of each tensor in the last published fragment to
  // `samples`, which needs room for CountSamples(PartsOf(model, fragment)). It skips statistics.
  virtual Status Sample(const Weights& weights, float* samples) = 0;

  // Ends the round of the last Publish by the formulas above, also where nothing has arrived.
  // `deliveries` has the peers' data, at [peer · segments + segment]. Where there is data, the same
  // element of `results` receives its outcome and its distance. Being out of reach is no failure.
  // `outer` has an element for each tensor.
  virtual Status Apply(std::span<const Delivery> deliveries, float alpha,
                       std::span<const OuterStep> outer, const Weights& weights,
                       std::span<SegmentMix> results, ReachCount* reach) = 0;
};

}  // namespace weightmesh::client
