// RateMeter: the rate of transfers that share a link, and the window and the waits that follow from
// it; pure.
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
  void End(absl::Time now, uint64_t bytes, bool is_delivered);
  // The link was made anew, and may have any rate.
  void ForgetRate() { delivered_ = busy_seconds_ = 0; }

  bool is_busy() const { return under_way_ > 0; }
  // The bytes that arrived lately, for each second in which any were under way. 0: none has yet.
  double rate() const;
  // How many bytes must be on their way to keep the link busy.
  uint64_t WindowBytes(absl::Duration round_trip) const;
  // How long a message may wait behind the present transfers, even if the link gets much slower.
  absl::Duration QueueTimeMax(absl::Time now) const;

 private:
  uint64_t under_way_ = 0;
  uint64_t peak_ = 0;  // of under_way_, since that was last 0
  absl::Time counted_until_ =
      absl::InfinitePast();  // busy_seconds_; or the end of the last transfer
  // Older transfers count less in these two.
  double delivered_ = 0;
  double busy_seconds_ = 0;
};

}  // namespace weightmesh
