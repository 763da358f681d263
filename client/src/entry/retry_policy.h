// The one policy for all attempts to enter or rejoin a run: whether to try again after a failure,
// after what pause, and with what timeout. It is a pure function.
#pragma once

#include <chrono>
#include <cstdint>

#include "client/include/weightmesh/retry.h"

namespace weightmesh::client {

struct FailedTries {
  uint64_t count = 0;
  std::chrono::nanoseconds elapsed{};   // since the first one began
  std::chrono::nanoseconds last_try{};  // how long it took
};

// As weightmesh_retry. A time limit that the trainer has given ends the tries, too.
struct NextTry {
  bool again = false;
  std::chrono::milliseconds pause{};
  std::chrono::milliseconds patience{};
};

NextTry DecideNextTry(weightmesh_setback reason, const FailedTries& tries);

}  // namespace weightmesh::client
