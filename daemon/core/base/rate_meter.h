// RateMeter: measures the throughput of one network link from the transfers that share it. The
// daemon reports each transfer's begin and end. Two things follow from the measured rate: the
// *window*, which is how many bytes to keep in flight, and how much longer a timeout must be
// because a message may queue behind those bytes. The caller passes the time.
#pragma once

#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

// No window is smaller, so a small model moves all at once.
constexpr uint64_t kWindowBytesMin = uint64_t{128} << 10;

class RateMeter {
 public:
  // A transfer of `bytes` begins to move. End must follow once.
  void Begin(absl::Time now, uint64_t bytes);
  // That transfer has ended. Its bytes count towards the rate only if they were delivered.
  void End(absl::Time now, uint64_t bytes, bool is_delivered);
  // Call it after a reconnection, because the new link may have any rate.
  void ForgetRate() { delivered_bytes_ = busy_seconds_ = 0; }

  bool is_busy() const { return bytes_in_flight_ > 0; }
  // The recent rate in bytes a second, not counting idle time. 0: nothing has arrived yet.
  double rate() const;
  // How many bytes must be on their way to keep the link busy.
  uint64_t WindowBytes(absl::Duration round_trip) const;
  // How long a message may wait behind the present transfers, even if the link gets much slower.
  absl::Duration QueueTimeMax(absl::Time now) const;

 private:
  uint64_t bytes_in_flight_ = 0;
  uint64_t peak_bytes_ = 0;  // of bytes_in_flight_, since that was last 0
  // busy_seconds_ covers the time up to here. While the link is idle, it is when the last transfer
  // ended.
  absl::Time counted_until_ = absl::InfinitePast();
  // The rate is the quotient of these two. Both decay, so that older transfers count less.
  double delivered_bytes_ = 0;
  double busy_seconds_ = 0;
};

}  // namespace weightmesh
