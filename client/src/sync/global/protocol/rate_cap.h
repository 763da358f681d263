// RateCap: a token bucket that limits one direction of a replica's sync traffic to the bandwidth
// that the user allows. The network thread calls SetTime, checks is_open before each datagram, and
// calls Spend with its size. Times are in seconds.
#pragma once

#include <algorithm>
#include <cmath>
#include <utility>

namespace weightmesh::client::global {

class RateCap {
 public:
  // Refills the bucket. `rate` is in bytes per second, and 0 means no limit.
  void SetTime(double now, double rate) {
    const double seconds = now - now_;
    now_ = now;
    const double credit_max = std::max(rate * kBurstSeconds, kBurstBytes);
    credit_ = rate > 0 ? std::min(credit_ + rate * seconds, credit_max) : INFINITY;
  }
  // Whether a datagram of any size may pass. The credit may then go negative, which delays the
  // next.
  bool is_open() const { return credit_ > 0; }
  void Spend(double bytes) { credit_ -= bytes; }

 private:
  // An idle link saves up the larger of these two. With less, the datagrams of one training step
  // would wait for each other. With more, the limit would be exceeded for longer.
  static constexpr double kBurstSeconds = 1;
  static constexpr double kBurstBytes = 32 << 10;

  double now_ = 0;
  double credit_ = INFINITY;  // in bytes
};

}  // namespace weightmesh::client::global
