// Processor: publishes, verifies and mixes the segments of a model, on the CPU or on a GPU. Used by
// the handle's thread.
//
// A call returns when its work is done. The CPU never fails. If a GPU fails, the status is
// GPU_FAILED, and the weights may hold a part of the result.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/base/snapshot_mapper.h"
#include "client/src/base/status.h"
#include "client/src/weights/segment_passes.h"
#include "client/src/weights/weights_digest.h"
#include "proto/segment_seal.h"
#include "proto/share_halvings.h"
#include "proto/source_site.h"

namespace weightmesh::client {

// The weights that the trainer has passed to one call.
struct Weights {
  float* const* data = nullptr;  // data[i]: the first value of tensor i
  void* stream = nullptr;        // of a GPU: the CUstream on which the trainer changes them
  // As in weightmesh_weights.
  const uint8_t* untrained = nullptr;
  const double* decay = nullptr;
  double learning_rate = 0;
  const uint8_t* replaced = nullptr;
  double samples = 0;
};

// A snapshot of one segment.
struct Delivery {
  // The slot or inbox buffer that holds it. Null: there is none, and the call leaves the segment
  // out.
  const std::byte* snapshot = nullptr;
  SealKey key;
  SourceSite source_site = SourceSite::kNoSites;
  PullHalvings halvings = {};  // also without a snapshot
};

class Coder;
class Streamer;
struct FragmentedModel;

// Element k of each span belongs to segment k.
class Processor {
 public:
  virtual ~Processor() = default;

  // Maps snapshot memory so that this processor can use it. Lives as long as the processor.
  virtual SnapshotMapper* mapper() = 0;

  // A processor for another layout of the same weights, in the memory of mapper(). `model` and this
  // processor must outlive it.
  virtual Status ForLayout(const ModelLayout* model, std::unique_ptr<Processor>* other) = 0;

  // For the same weights and the memory of mapper(). `model` and this processor must outlive it.
  // RESOURCES if there is no memory for its buffers.
  virtual Status MakeStreamer(const FragmentedModel* model,
                              std::unique_ptr<Streamer>* streamer) = 0;

  // The same for a global model, whose values lie in `global`.
  virtual Status MakeCoder(std::span<const float> global, std::unique_ptr<Coder>* coder) = 0;

  // Copies `count` values from host memory into one tensor, or back.
  virtual Status Copy(const Weights& weights, const float* from, size_t count, float* to) = 0;

  // The 16 bytes that name the GPU; empty for the CPU.
  virtual std::string gpu_uuid() const { return ""; }

  // A text for the user, once; otherwise "".
  virtual std::string TakeWarning() { return ""; }

  // INVALID if the processor cannot use these weights now, for example because they are elsewhere.
  // The other functions REQUIRE that this was OK in the same call of the trainer.
  virtual Status Check(const Weights& weights) = 0;

  // As DigestWeights.
  virtual Status Digest(const Weights& weights, const std::vector<uint64_t>& tensor_parameters,
                        WeightsDigest* digest) = 0;

  // Writes all segments into the slot at `slot`. `key.segment` does not matter.
  virtual Status Publish(const SealKey& key, const Weights& weights, std::byte* slot) = 0;

  // Mixes the deliveries into the weights, as MixSegment does. `own_slot` may be null in int8 only.
  virtual Status Mix(std::span<const Delivery> deliveries, float alpha, const std::byte* own_slot,
                     const Weights& weights, std::span<SegmentMix> results) = 0;

  // Checks the deliveries, as VerifySegment does.
  virtual Status Verify(std::span<const Delivery> deliveries, std::span<SegmentMix> results) = 0;

  // Verifies the deliveries, and copies the good ones into the slot at `slot`.
  virtual Status Keep(std::span<const Delivery> deliveries, std::byte* slot,
                      std::span<SegmentMix> results) = 0;

  // Replaces weights by those of the deliveries. REQUIRES: the deliveries are good.
  virtual Status Replace(std::span<const Delivery> deliveries, const Weights& weights) = 0;

  // Sets found[k] to 1 if segment k of the weights holds NaN or infinity, otherwise to 0.
  virtual Status FindNonFinite(const Weights& weights, std::span<uint8_t> found) = 0;
};

}  // namespace weightmesh::client
