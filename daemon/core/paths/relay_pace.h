// RelayPace: keeps all tunnels that a daemon relays below one rate together. Pure.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

class RelayPace {
 public:
  // REQUIRES: bytes_per_second > 0.
  explicit RelayPace(double bytes_per_second) : bytes_per_second_(bytes_per_second) {}

  // One of `flows` flows has just passed `bytes` on. Returns when that flow may go on. A flow
  // always gets its even share, so a probe does not wait for the segments of other flows.
  absl::Time Passed(absl::Time now, uint64_t bytes, size_t flows);

 private:
  const double bytes_per_second_;
  absl::Time free_at_ = absl::InfinitePast();  // when all bytes so far are paid for
};

}  // namespace weightmesh
