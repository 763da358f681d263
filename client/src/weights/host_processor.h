// HostProcessor: the Processor for weights in host memory. Its threads share the segments.
#pragma once

#include "client/src/base/host_mapping.h"
#include "client/src/weights/mix_pool.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

class HostProcessor : public Processor {
 public:
  // `model` must outlive the processor. For `threads` see MixPool.
  HostProcessor(const ModelLayout* model, uint32_t threads) : model_(model), pool_(threads) {}

  SnapshotMapper* mapper() override { return &mapper_; }
  Status ForLayout(const ModelLayout* model, std::unique_ptr<Processor>* other) override;
  Status MakeStreamer(const FragmentedModel* model, std::unique_ptr<Streamer>* streamer) override;
  Status MakeCoder(std::span<const float> global, std::unique_ptr<Coder>* coder) override;
  Status Copy(const Weights& weights, const float* from, size_t count, float* to) override;
  Status Check(const Weights& weights) override;
  Status Digest(const Weights& weights, const std::vector<uint64_t>& tensor_parameters,
                WeightsDigest* digest) override;
  Status Publish(const SealKey& key, const Weights& weights, std::byte* slot) override;
  Status Mix(std::span<const Delivery> deliveries, float alpha, const std::byte* own_slot,
             const Weights& weights, std::span<SegmentMix> results) override;
  Status Verify(std::span<const Delivery> deliveries, std::span<SegmentMix> results) override;
  Status Keep(std::span<const Delivery> deliveries, std::byte* slot,
              std::span<SegmentMix> results) override;
  Status Replace(std::span<const Delivery> deliveries, const Weights& weights) override;
  Status FindNonFinite(const Weights& weights, std::span<uint8_t> found) override;

 private:
  template <typename Work>
  Status ForEach(std::span<const Delivery> deliveries, const Work& work);

  const ModelLayout* const model_;
  HostSnapshotMapper mapper_;
  MixPool pool_;
};

}  // namespace weightmesh::client
