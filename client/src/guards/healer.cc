// Repairs a replica whose weights hold NaN or infinity during a consensus (healer.h). Averaging
// would keep those values, so each affected segment is replaced by a peer's finite one.
#include "client/src/guards/healer.h"

#include <limits>

namespace weightmesh::client {

Status Healer::Heal(Processor* processor, std::vector<Delivery> deliveries,
                    std::span<SegmentMix> mixes, const Weights& weights) {
  std::vector<uint8_t> non_finite(mixes.size());
  if (Status status = processor->FindNonFinite(weights, non_finite); !status.ok()) return status;
  bool heals = false;
  bool without_help = false;
  for (size_t segment = 0; segment < mixes.size(); ++segment) {
    SegmentMix& mix = mixes[segment];
    if (non_finite[segment] != 0 && mix.outcome == Outcome::kArrived) {
      heals = has_healed_ = true;
      // The difference before this round was infinite, so this replica does not agree yet.
      mix.difference_squared = std::numeric_limits<double>::infinity();
      continue;
    }
    deliveries[segment].snapshot = nullptr;
    // After any other outcome, a finite segment may still arrive in a later round.
    without_help |= non_finite[segment] != 0 &&
                    (mix.outcome == Outcome::kRefused || mix.outcome == Outcome::kNone);
  }
  mixes_without_help_ = without_help ? mixes_without_help_ + 1 : 0;
  return heals ? processor->Replace(deliveries, weights) : Status{};
}

}  // namespace weightmesh::client
