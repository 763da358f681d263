// The part of RoundDriver that replaces NaN and infinity in the weights while the replicas agree on
// a model.
#include <algorithm>
#include <limits>

#include "client/src/round_driver.h"

namespace weightmesh::client {

Status RoundDriver::Heal(const Weights& weights) {
  Status status = processor_->FindNonFinite(weights, non_finite_);
  if (!status.ok()) return status;
  std::vector<Delivery> healers = deliveries_;
  bool heals = false;
  for (size_t segment = 0; segment < health_.size(); ++segment) {
    SegmentMix& mix = mixes_[segment];
    health_[segment] = non_finite_[segment] != 0 ? Health::kNotFinite : Health::kFinite;
    if (non_finite_[segment] == 0 || mix.outcome != Outcome::kArrived) {
      healers[segment].snapshot = nullptr;
      continue;
    }
    heals = true;
    health_[segment] = Health::kHealed;
    // The difference before this round was infinite, so this replica does not agree yet.
    mix.difference_squared = std::numeric_limits<double>::infinity();
  }
  if (heals) status = processor_->Replace(healers, weights);
  CountHealed();
  return status;
}

void RoundDriver::CountHealed() {
  bool without_help = false;
  for (size_t segment = 0; segment < health_.size(); ++segment) {
    has_healed_ |= health_[segment] == Health::kHealed;
    // After any other outcome, a finite segment may still arrive in a later round.
    const Outcome outcome = mixes_[segment].outcome;
    without_help |= health_[segment] == Health::kNotFinite &&
                    (outcome == Outcome::kRefused || outcome == Outcome::kNone);
  }
  mixes_without_help_ = without_help ? mixes_without_help_ + 1 : 0;
}

Status RoundDriver::AreFinite(const Weights& weights, bool* finite) {
  Status status = processor_->FindNonFinite(weights, non_finite_);
  *finite = std::find(non_finite_.begin(), non_finite_.end(), 1) == non_finite_.end();
  return status;
}

}  // namespace weightmesh::client
