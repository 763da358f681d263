// GossipEngine: syncs the whole model in each round, as in Crossover-SGD. A replica publishes its
// weights in fp32, bf16 or int8, and averages each segment with those of a few peers. A Processor
// does the arithmetic. The engine keeps no copy of the weights, except during a join.
#pragma once

#include <vector>

#include "client/src/model/flat_weights.h"
#include "client/src/sync/engine.h"

namespace weightmesh::client {

class GossipEngine final : public Engine {
 public:
  // `flat` must outlive this.
  GossipEngine(WireFormat wire, const FlatWeights* flat) : wire_(wire), flat_(*flat) {}

  Status Prepare(Processor* processor) override;
  bool snapshots_hold_model() const override { return true; }
  bool snapshots_are_exact() const override { return wire_ == WireFormat::kFp32; }
  void Close() override { exact_ = std::vector<float>(); }
  Status FetchModel(const JoinAttempt& attempt) override;
  Status TakeModel(const Weights& weights, std::span<const Delivery> newest) override;
  Status Publish(const SealKey& key, std::optional<uint64_t> step, const Weights& weights,
                 std::byte* slot, Anomaly* anomaly) override;
  Status Mix(const ArrivedRound& round, const Weights& weights, weightmesh_round* result) override;

 private:
  const WireFormat wire_;
  const FlatWeights& flat_;
  Processor* processor_ = nullptr;
  std::vector<float> exact_;  // during a join: a donor's weights, if the wire rounds them
};

}  // namespace weightmesh::client
