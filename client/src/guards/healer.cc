// Repairs a replica whose weights hold NaN or infinity during a *consensus*, in which the replicas
// average with changing peers until all have the same model. Averaging would keep those values. So
// each affected *segment* (slice of the model) is overwritten with the finite one that has just
// arrived from a peer.
#include "client/src/guards/healer.h"

#include <limits>

namespace weightmesh::client {

// `deliveries` has the peers' data by segment. This copy of it is reduced to the segments to
// replace.
Status Healer::Heal(Processor* processor, std::vector<Delivery> deliveries,
                    std::span<SegmentMix> mixes, const Weights& weights) {
  std::vector<uint8_t> non_finite(mixes.size());
  if (Status status = processor->FindNonFinite(weights, non_finite); !status.ok()) return status;
  bool heals = false;
  bool without_help = false;
  for (size_t segment = 0; segment < mixes.size(); ++segment) {
    SegmentMix& mix = mixes[segment];
    if (non_finite[segment] != 0 && mix.outcome == Outcome::kArrived) {
      heals = true;
      has_healed_ = true;
      // The difference before this round was infinite, so this replica does not agree yet.
      mix.difference_squared = std::numeric_limits<double>::infinity();
      continue;
    }
    deliveries[segment].snapshot = nullptr;
    // kRefused means that the peer's segment is not finite either, and kNone that there is no peer.
    // After any other outcome, a finite segment may still arrive in a later round.
    without_help |= non_finite[segment] != 0 &&
                    (mix.outcome == Outcome::kRefused || mix.outcome == Outcome::kNone);
  }
  mixes_without_help_ = without_help ? mixes_without_help_ + 1 : 0;
  return heals ? processor->Replace(deliveries, weights) : Status{};
}

}  // namespace weightmesh::client
