// RoundTrip: estimates how long remote calls to one other daemon take, and derives a timeout from
// that. No fixed timeout suits both a cluster and a congested link between continents. The caller
// adds the duration of each answered call.
#pragma once

#include <algorithm>

#include "absl/time/time.h"

namespace weightmesh {

// The moving mean and its variation use the weights of TCP's retransmission timer (RFC 6298): 1/8
// and 1/4. All times are zero before the first call.
class RoundTrip {
 public:
  // The limit of timeout(). Without it, one stalled call could hide a death for minutes.
  static constexpr absl::Duration kTimeoutMax = absl::Seconds(20);

  // A call was answered after `time`.
  void Add(absl::Duration time) {
    if (!is_measured_) {
      is_measured_ = true;
      // The first call has also opened the connection, so only half of its time counts.
      least_ = latest_ = mean_ = time / 2;
      variation_ = time / 8;
      return;
    }
    variation_ += (absl::AbsDuration(time - mean_) - variation_) / 4;
    mean_ += (time - mean_) / 8;
    if (has_least_) {
      // The minimum drops at once, and creeps upwards while the samples are above it.
      least_ = std::min(time, least_ + (time - least_) / kLeastMemory);
    } else {
      least_ = time;  // replaces the guess from the first call
    }
    has_least_ = true;
    latest_ = time;
  }

  bool is_measured() const { return is_measured_; }
  // The round trip with empty queues.
  absl::Duration least() const { return least_; }
  absl::Duration mean() const { return mean_; }
  absl::Duration latest() const { return latest_; }
  // How long to wait for a call's answer. A living daemon should need no longer.
  absl::Duration timeout() const {
    return std::min(kTimeoutMax, kTripsPerCall * std::max(mean_, latest_) + 4 * variation_);
  }

 private:
  // A call may have to open a connection first. TCP, TLS, HTTP/2 and the call take one trip each.
  static constexpr int kTripsPerCall = 4;
  // Each sample raises the minimum by at most 1/256 of the difference. So it follows a longer route
  // in the end, but not a passing queue.
  static constexpr int kLeastMemory = 256;

  absl::Duration mean_;
  absl::Duration variation_;
  absl::Duration latest_;
  absl::Duration least_;
  bool is_measured_ = false;
  bool has_least_ = false;  // least_ comes from a call after the first
};

}  // namespace weightmesh
