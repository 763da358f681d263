// Runs the functions of segment_passes.h for all segments.
#include "client/src/weights/host_processor.h"

#include <algorithm>
#include <cstring>

#include "client/src/kernels/kernels.h"
#include "client/src/weights/host_coder.h"
#include "client/src/weights/host_streamer.h"

namespace weightmesh::client {

Status HostProcessor::ForLayout(const ModelLayout* model, std::unique_ptr<Processor>* other) {
  *other = std::make_unique<HostProcessor>(model, /*threads=*/1);
  return {};
}

Status HostProcessor::MakeStreamer(const FragmentedModel* model,
                                   std::unique_ptr<Streamer>* streamer) {
  return MakeHostStreamer(model, &BestKernels(), &pool_, streamer);
}

Status HostProcessor::MakeCoder(std::span<const float> /*global*/, std::unique_ptr<Coder>* coder) {
  *coder = std::make_unique<HostCoder>(&pool_);
  return {};
}

Status HostProcessor::Copy(const Weights&, const float* from, size_t count, float* to) {
  std::copy_n(from, count, to);
  return {};
}

Status HostProcessor::Check(const Weights& weights) {
  if (weights.stream == nullptr) return {};
  return Invalid(
      "weights.stream is not null, and options.memory says that the weights are in host memory, "
      "which has no stream: pass NULL, or set options.memory to WEIGHTMESH_CUDA");
}

Status HostProcessor::Digest(const Weights& weights, const std::vector<uint64_t>& tensor_parameters,
                             WeightsDigest* digest) {
  *digest = DigestWeights(weights.data, tensor_parameters);
  return {};
}

Status HostProcessor::Publish(const SealKey& key, const Weights& weights, std::byte* slot) {
  auto publish = [&](size_t segment) {
    const SealKey segment_key = {key.replica_high, key.replica_low, key.round, segment};
    PublishSegment(*model_, BestKernels(), segment_key, weights.data, slot);
  };
  pool_.Run(model_->arena.segments.size(), publish);
  return {};
}

template <typename Work>
Status HostProcessor::ForEach(std::span<const Delivery> deliveries, const Work& work) {
  auto if_delivered = [&](size_t segment) {
    if (deliveries[segment].snapshot != nullptr) work(segment, deliveries[segment]);
  };
  pool_.Run(deliveries.size(), if_delivered);
  return {};
}

Status HostProcessor::Mix(std::span<const Delivery> deliveries, float alpha,
                          const std::byte* own_slot, const Weights& weights,
                          std::span<SegmentMix> results) {
  return ForEach(deliveries, [&](size_t segment, const Delivery& delivery) {
    results[segment] = MixSegment(*model_, BestKernels(), delivery.key, alpha, delivery.snapshot,
                                  own_slot, weights.data);
  });
}

Status HostProcessor::Verify(std::span<const Delivery> deliveries, std::span<SegmentMix> results) {
  return ForEach(deliveries, [&](size_t segment, const Delivery& delivery) {
    results[segment] = VerifySegment(*model_, BestKernels(), delivery.key, delivery.snapshot);
  });
}

Status HostProcessor::Keep(std::span<const Delivery> deliveries, std::byte* slot,
                           std::span<SegmentMix> results) {
  return ForEach(deliveries, [&](size_t segment, const Delivery& delivery) {
    results[segment] = VerifySegment(*model_, BestKernels(), delivery.key, delivery.snapshot);
    if (results[segment].outcome != Outcome::kArrived) return;
    const SegmentPlace& place = model_->arena.segments[segment];
    std::memcpy(slot + place.offset, delivery.snapshot + place.offset, place.total_bytes);
  });
}

Status HostProcessor::Replace(std::span<const Delivery> deliveries, const Weights& weights) {
  return ForEach(deliveries, [&](size_t segment, const Delivery& delivery) {
    CopySegment(*model_, BestKernels(), segment, delivery.snapshot, weights.data);
  });
}

Status HostProcessor::FindNonFinite(const Weights& weights, std::span<uint8_t> found) {
  auto look = [&](size_t segment) {
    found[segment] = SegmentIsFinite(*model_, segment, weights.data) ? 0 : 1;
  };
  pool_.Run(found.size(), look);
  return {};
}

}  // namespace weightmesh::client
