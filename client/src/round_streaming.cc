// The part of RoundDriver that ends the round of a fragment: all peers are mixed in one pass.
#include <algorithm>
#include <vector>

#include "client/src/round_driver.h"

namespace weightmesh::client {

Status RoundDriver::MixFragment(const Weights& weights, weightmesh_round* result) {
  const uint32_t peers = model_->arena.peers;
  fragment_deliveries_.clear();
  fragment_mixes_.clear();
  for (uint32_t nth = 0; nth < peers; ++nth) {
    for (size_t segment = 0; segment < mixes_.size(); ++segment) ReadCollected(nth, segment);
    fragment_deliveries_.insert(fragment_deliveries_.end(), deliveries_.begin(), deliveries_.end());
    fragment_mixes_.insert(fragment_mixes_.end(), mixes_.begin(), mixes_.end());
  }
  const bool has_arrived =
      std::any_of(fragment_deliveries_.begin(), fragment_deliveries_.end(),
                  [](const Delivery& delivery) { return delivery.snapshot != nullptr; });
  ReachCount reach;
  Status status =
      stream_->Apply(fragment_deliveries_, Alpha(), arena_->Slot(pending_.slot),
                     has_arrived && !agreement_.has_value(), weights, fragment_mixes_, &reach);
  if (!status.ok()) return status;
  for (uint32_t nth = 0; nth < peers; ++nth) {
    const auto first = static_cast<ptrdiff_t>(nth * mixes_.size());
    std::copy_n(fragment_deliveries_.begin() + first, mixes_.size(), deliveries_.begin());
    std::copy_n(fragment_mixes_.begin() + first, mixes_.size(), mixes_.begin());
    CountMixed(nth, result);
  }
  if (!agreement_.has_value()) result->warning = stream_->TakeWarning();
  result->out_of_reach = static_cast<double>(reach.out_of_reach) /
                         static_cast<double>(std::max<uint64_t>(reach.parameters, 1));
  result->transfer_seconds = 1e-6 * static_cast<double>(arena_->page().busy_us.load());
  return {};
}

}  // namespace weightmesh::client
