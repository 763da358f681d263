// Saves processor time while weights arrive over a slow link, by letting gRPC read its sockets less
// often. Any thread may use it.
//
// gRPC wakes two threads for whatever a socket has, which on a slow link is a packet or two, and it
// has no setting against that. So the daemon intercepts epoll_wait, and makes gRPC's threads pause
// between two calls, as a network card moderates its interrupts. One epoll serves all of gRPC, so
// there is one pause for the whole process.
#pragma once

#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

// The longest pause that does not slow the transfers, if `open_bytes` are requested and arrive at
// `rate` bytes a second. It is at most 3 ms, and zero if the rate is 0, which means unknown.
absl::Duration PollPauseFor(uint64_t open_bytes, double rate);

// Zero turns the pause off.
void SetPollPause(absl::Duration pause);

// Called by the daemon's own epoll_wait (ucx/tcp_guard.cc), before it may block. On a polling
// thread of gRPC, it sleeps until the pause has passed since the last such call.
void PauseBeforePoll();

}  // namespace weightmesh
