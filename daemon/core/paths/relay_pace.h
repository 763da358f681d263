// RelayPace: a rate limiter for the traffic that a daemon relays. If two daemons cannot reach each
// other, as behind NATs, a third one passes their bytes on through a *tunnel*. All its tunnels
// together stay below one rate, so that relaying does not fill that machine's link. The
// caller passes the time, and does the waiting.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

class RelayPace {
 public:
  // REQUIRES: bytes_per_second > 0.
  explicit RelayPace(double bytes_per_second) : bytes_per_second_(bytes_per_second) {}

  // One of `flows` active flows has just passed `bytes` on. Returns the time until which that flow
  // must pause. A flow always gets its equal part of the rate, so that a small message does not
  // wait behind other flows' bulk data.
  absl::Time Passed(absl::Time now, uint64_t bytes, size_t flows);

 private:
  const double bytes_per_second_;
  // When all bytes so far would have passed at that rate.
  absl::Time free_at_ = absl::InfinitePast();
};

}  // namespace weightmesh
