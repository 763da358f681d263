// SendWindow: how many bytes of parcels may be on their way. Pure.
//
// TCP alone would fill the link's queue until packets are lost, and the daemons' own calls would
// wait there. So the window grows only while parcels are confirmed quickly.
#pragma once

#include <algorithm>
#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

class SendWindow {
 public:
  static constexpr uint64_t kBytesMin = 16 << 10;
  static constexpr uint64_t kBytesMax = 64 << 20;

  static absl::Duration DelayMax(absl::Duration round_trip) {
    return absl::Milliseconds(150) + 2 * round_trip;
  }

  uint64_t bytes() const { return bytes_; }

  // `was_full`: another parcel has waited for room meanwhile.
  void Confirmed(uint64_t bytes, absl::Duration delay, absl::Duration round_trip, bool was_full) {
    if (delay > DelayMax(round_trip)) {
      bytes_ = std::max(bytes_ - std::min(bytes, bytes_) / 4, kBytesMin);
    } else if (was_full) {
      const bool is_quick = 4 * (delay - round_trip) < DelayMax(round_trip);
      bytes_ = std::min(bytes_ + bytes / (is_quick ? 2 : 8), kBytesMax);
    }
  }

 private:
  uint64_t bytes_ = kBytesMin;
};

}  // namespace weightmesh
