// The one retry policy for a replica that tries to start, join or rejoin a run. Given the kind of
// failure (a weightmesh_setback, such as "no daemon" or "the run is not ready") and the attempts so
// far, it says whether to try again, after what pause, and with what timeout. It is a pure
// function, and Python uses it, too, so that both behave alike.
#pragma once

#include <chrono>
#include <cstdint>

#include "client/include/weightmesh/retry.h"

namespace weightmesh::client {

struct FailedTries {
  uint64_t count = 0;
  std::chrono::nanoseconds elapsed{};   // since the first try began
  std::chrono::nanoseconds last_try{};  // how long the last try took
};

// The caller must also stop at a time limit that the trainer has given.
struct NextTry {
  bool again = false;
  std::chrono::milliseconds pause{};     // before the next try
  std::chrono::milliseconds patience{};  // how long that waits for others; 0: as long as the first
};

NextTry DecideNextTry(weightmesh_setback reason, const FailedTries& tries);

}  // namespace weightmesh::client
