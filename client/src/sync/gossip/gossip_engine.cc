// GossipEngine's publish and mix, and how a joiner restores what the wire has rounded.
#include "client/src/sync/gossip/gossip_engine.h"

#include <algorithm>
#include <utility>

#include "client/src/kernels/kernels.h"

namespace weightmesh::client {
namespace {

// `weights` are rounded to bf16. Puts each value of `exact` in their place that rounds to the same.
Status UnroundBf16(const FlatWeights& flat, std::span<const float> exact, const Weights& weights) {
  constexpr size_t kAtOnce = 1 << 18;
  std::vector<float> values;
  std::vector<uint16_t> rounded(kAtOnce);
  for (size_t first = 0; first < exact.size(); first += kAtOnce) {
    values.resize(std::min(kAtOnce, exact.size() - first));
    if (Status status = flat.Read(weights, first, values); !status.ok()) return status;
    EncodeWeights(WireFormat::kBf16, &exact[first], values.size(), rounded.data());
    for (size_t i = 0; i < values.size(); ++i) {
      if (Fp32FromBits(uint32_t{rounded[i]} << 16) == values[i]) values[i] = exact[first + i];
    }
    if (Status status = flat.Write(weights, first, values); !status.ok()) return status;
  }
  return {};
}

}  // namespace

Status GossipEngine::Prepare(Processor* processor) {
  processor_ = processor;
  return {};
}

// If the wire rounds the weights and no donor answers, the join goes on with the rounded ones.
Status GossipEngine::FetchModel(const JoinAttempt& attempt) {
  Status status = attempt.fetch_state(/*is_brief=*/false);
  if (!status.ok() || snapshots_are_exact()) return status;
  exact_.resize(flat_.size());
  status = attempt.fetch_weights(exact_, /*is_optional=*/true);
  if (status.code != WEIGHTMESH_START_TIMEOUT && status.code != WEIGHTMESH_REFUSED) return status;
  exact_ = std::vector<float>();
  *attempt.warning =
      "this replica has joined with weights that the wire has rounded: " + status.message;
  return {};
}

// The exact weights are older than the snapshots, and are taken as far as those agree with them.
Status GossipEngine::TakeModel(const Weights& weights, std::span<const Delivery> newest) {
  const std::vector<float> exact = std::exchange(exact_, {});
  if (exact.empty() || wire_ != WireFormat::kInt8) {
    const Status status = processor_->Replace(newest, weights);
    return status.ok() ? UnroundBf16(flat_, exact, weights) : status;
  }
  // This mix moves each weight to the nearest value that rounds to the peer's byte.
  std::vector<SegmentMix> mixes(newest.size());
  const Status status = flat_.Write(weights, 0, exact);
  return status.ok() ? processor_->Mix(newest, 1, nullptr, weights, mixes) : status;
}

Status GossipEngine::Publish(const SealKey& key, std::optional<uint64_t> /*step*/,
                             const Weights& weights, std::byte* slot, Anomaly* /*anomaly*/) {
  return processor_->Publish(key, weights, slot);
}

// Mixes one peer after the other.
Status GossipEngine::Mix(const ArrivedRound& round, const Weights& weights,
                         weightmesh_round* /*result*/) {
  // int8 is so coarse that two snapshots never come within a small epsilon. So a global average
  // mixes from the weights themselves, and ends when they are within one quantization step.
  const bool from_weights = round.purpose == RoundPurpose::kAverage && wire_ == WireFormat::kInt8;
  Status status;
  for (size_t first = 0; status.ok() && first < round.mixes.size(); first += round.segments) {
    status = processor_->Mix(round.deliveries.subspan(first, round.segments), round.alpha,
                             from_weights ? nullptr : round.own_snapshot, weights,
                             round.mixes.subspan(first, round.segments));
    if (status.ok()) status = round.guard(first / round.segments);
  }
  return status;
}

}  // namespace weightmesh::client
