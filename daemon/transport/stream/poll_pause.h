// Lets gRPC read its sockets less often while segments come in small packets. Any thread.
//
// gRPC wakes two threads for whatever a socket has, which on a slow link is a packet or two, and it
// has no setting against that. So its threads pause between two calls of epoll_wait, as a network
// card moderates its interrupts. One epoll serves all of gRPC, so the pause is that of the process.
#pragma once

#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

// The pause that does not slow pulls of `open_bytes` which come at `rate` bytes a second. At most
// 3 ms; zero if the rate is 0, which means unknown.
absl::Duration PollPauseFor(uint64_t open_bytes, double rate);

void SetPollPause(absl::Duration pause);

// For the program's epoll_wait (ucx/tcp_guard.cc), before it may block. On a thread of gRPC, sleeps
// until the pause has passed since the last such call.
void PauseBeforePoll();

}  // namespace weightmesh
