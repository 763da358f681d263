// Limits the total rate of the tunnels that this daemon relays for others (relay_pace.h). All flows
// advance one virtual clock by the time that their bytes take at that rate, and a flow pauses until
// the clock has caught up, or until its equal share is paid for.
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
