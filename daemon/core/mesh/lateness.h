// Lateness: estimates how overloaded this daemon's processor is, from how late its timers fire. The
// failure detector adds the result to its timeouts, so that a busy machine does not take its peers
// for dead.
#pragma once

#include <algorithm>

#include "absl/time/time.h"

namespace weightmesh {

class Lateness {
 public:
  // A timer has fired `late`. Updates a moving average, which rises twice as fast as it falls.
  void Add(absl::Duration late) {
    // One long pause says nothing about the next timer, so a sample is capped.
    const absl::Duration sample = std::min(late, 4 * (mean_ + kHarmless));
    const absl::Duration change = sample - mean_;
    mean_ += change / (change > absl::ZeroDuration() ? 8 : 16);
  }

  // How much longer a remote call takes because threads wait for a processor.
  absl::Duration CallDelay() const {
    return std::clamp(kWakeUpsPerCall * (mean_ - kHarmless), absl::ZeroDuration(), kCallDelayMax);
  }

 private:
  // This much lateness is ignored. A few busy trainers on the same cores cause it.
  static constexpr absl::Duration kHarmless = absl::Milliseconds(4);
  // How often a call with a handshake wakes a thread, at both ends together. Each wake-up is
  // assumed to be as late as a timer.
  static constexpr int kWakeUpsPerCall = 24;
  // The limit of the result, so that overload cannot hide a death for long.
  static constexpr absl::Duration kCallDelayMax = absl::Seconds(1);

  absl::Duration mean_;
};

}  // namespace weightmesh
