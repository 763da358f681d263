// SlowLinkDetector: decides whether this replica's link is too slow to keep up with the others. Its
// measure is the *lateness*, the recent share of its updates that have missed their outer step. A
// slow replica hands its *segments* (slices) of the shared model to others. That is costly, so the
// decision has hysteresis and a backoff. Times are in seconds, and are passed in.
#pragma once

#include <algorithm>

namespace weightmesh::client::global {

class SlowLinkDetector {
 public:
  // Call it periodically with whether most segments are outdated. Returns whether that has lasted
  // so long that all updates should count as late.
  bool TrackBacklog(double now, bool is_behind) {
    if (!is_behind) kept_up_at_ = now;
    return now > kept_up_at_ + kBehindSecondsMax;
  }

  // Renews is_late(). `is_slow` is what the peers have last been told.
  void Update(double now, double lateness, bool is_slow) {
    is_late_ = lateness > (is_slow ? kFastLateness : kSlowLateness) || now < slow_until_;
  }
  bool is_late() const { return is_late_; }

  // Call it when the replica becomes slow. The least time for which it stays so doubles at each
  // relapse, so that an unstable link cannot keep moving segments between replicas.
  void BackOff(double now) {
    slow_seconds_ = std::min(2 * slow_seconds_, kSlowSecondsMax);
    slow_until_ = now + slow_seconds_;
  }

 private:
  // A replica becomes slow when more than the first share of its updates is late, and fast again
  // below the second. The gap keeps a borderline link from switching back and forth.
  static constexpr double kSlowLateness = 0.6;
  static constexpr double kFastLateness = 0.35;
  // A replica that lacks the newest version of most segments sends too few updates to measure their
  // lateness. It counts as slow after this time, which is long enough to catch up after a pause.
  static constexpr double kBehindSecondsMax = 60;
  // The limit of slow_seconds_, so that a repaired link gets segments again within ten minutes.
  static constexpr double kSlowSecondsMax = 600;

  bool is_late_ = false;
  double kept_up_at_ = 0;
  double slow_seconds_ = 5;
  double slow_until_ = 0;
};

}  // namespace weightmesh::client::global
