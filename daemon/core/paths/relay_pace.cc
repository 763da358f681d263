// Limits the total rate of the traffic that this daemon relays for daemons that cannot reach each
// other directly.
//
// All flows advance one virtual clock, free_at_, by the time that their bytes take at the allowed
// rate. A flow then pauses until real time has caught up with that clock. But it never pauses
// longer than its bytes would take at an equal part of the rate, so a small message does not wait
// behind other flows' bulk data.
#include "daemon/core/paths/relay_pace.h"

#include <algorithm>

namespace weightmesh {
namespace {

// Timers fire late, so up to this much unused time is credited afterwards.
constexpr absl::Duration kRelayBurst = absl::Milliseconds(10);

}  // namespace

absl::Time RelayPace::Passed(absl::Time now, uint64_t bytes, size_t flows) {
  const absl::Duration cost = absl::Seconds(static_cast<double>(bytes) / bytes_per_second_);
  free_at_ = std::max(free_at_, now - kRelayBurst) + cost;
  return std::min(free_at_, now + cost * static_cast<int64_t>(flows));
}

}  // namespace weightmesh
