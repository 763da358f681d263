// RoundTrip: how long calls to another daemon take, and how long to wait for one; pure.
#pragma once

#include <algorithm>

#include "absl/time/time.h"

namespace weightmesh {

// The mean and its variation are those of TCP's retransmission timer (RFC 6298). All times are zero
// before the first call.
class RoundTrip {
 public:
  // The limit of timeout(). Without it, one stalled call could hide a death for minutes.
  static constexpr absl::Duration kTimeoutMax = absl::Seconds(20);

  // A call was answered after `time`.
  void Add(absl::Duration time) {
    if (!is_measured_) {
      is_measured_ = true;
      least_ = latest_ = mean_ = time / 2;  // the first call has also opened the connection
      variation_ = time / 8;
      return;
    }
    variation_ += (absl::AbsDuration(time - mean_) - variation_) / 4;
    mean_ += (time - mean_) / 8;
    least_ = has_least_ ? std::min(time, least_ + (time - least_) / kLeastMemory) : time;
    has_least_ = true;
    latest_ = time;
  }

  bool is_measured() const { return is_measured_; }
  // The round trip with empty queues.
  absl::Duration least() const { return least_; }
  absl::Duration mean() const { return mean_; }
  absl::Duration latest() const { return latest_; }
  // No living daemon needs longer for a call.
  absl::Duration timeout() const {
    return std::min(kTimeoutMax, kTripsOfACall * std::max(mean_, latest_) + 4 * variation_);
  }

 private:
  // A call may have to open a connection first: TCP, TLS and HTTP/2 take one trip each.
  static constexpr int kTripsOfACall = 4;
  // The least time rises this slowly, to follow a new route but not a queue.
  static constexpr int kLeastMemory = 256;

  absl::Duration mean_;
  absl::Duration variation_;
  absl::Duration latest_;
  absl::Duration least_;
  bool is_measured_ = false;
  bool has_least_ = false;
};

}  // namespace weightmesh
