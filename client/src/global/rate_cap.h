// RateCap: holds one direction of a replica's traffic to the user's bandwidth (a token bucket).
// Pure. Times are in seconds.
#pragma once

#include <algorithm>
#include <cmath>
#include <utility>

namespace weightmesh::client::global {

class RateCap {
 public:
  // `rate` is in bytes a second; 0: there is no cap.
  void SetTime(double now, double rate) {
    const double seconds = now - std::exchange(now_, now);
    credit_ = rate > 0
                  ? std::min(credit_ + rate * seconds, std::max(rate * kBurstSeconds, kBurstBytes))
                  : INFINITY;
  }
  // Whether a datagram of any size may pass. Its debt then holds back the next ones.
  bool is_open() const { return credit_ > 0; }
  void Spend(double bytes) { credit_ -= bytes; }

 private:
  // An idle link saves up the larger of these, so the datagrams of one step do not wait for each
  // other.
  static constexpr double kBurstSeconds = 1;
  static constexpr double kBurstBytes = 32 << 10;

  double now_ = 0;
  double credit_ = INFINITY;
};

}  // namespace weightmesh::client::global
