// Lateness: estimates how overloaded this daemon's processor is, from how late its timers fire. The
// failure detector adds the result to its timeouts, so that a busy machine does not take its peers
// for dead. Pure.
#pragma once

#include <algorithm>

#include "absl/time/time.h"

namespace weightmesh {

class Lateness {
 public:
  // A timer has fired `late`. One long pause counts little: it says nothing about the next timer.
  void Add(absl::Duration late) {
    const absl::Duration change = std::min(late, 4 * (mean_ + kHarmless)) - mean_;
    mean_ += change / (change > absl::ZeroDuration() ? 8 : 16);
  }

  // What a call loses to such waits.
  absl::Duration OfACall() const {
    return std::clamp(kWakesOfACall * (mean_ - kHarmless), absl::ZeroDuration(), kOfACallMax);
  }

 private:
  // A few busy trainers on the same cores cause this much.
  static constexpr absl::Duration kHarmless = absl::Milliseconds(4);
  // Of both ends, with a handshake.
  static constexpr int kWakesOfACall = 24;
  static constexpr absl::Duration kOfACallMax = absl::Seconds(1);

  absl::Duration mean_;
};

}  // namespace weightmesh
