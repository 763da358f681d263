// Lets the kernel detect broken TCP connections to other daemons, instead of gRPC's own pings. Any
// thread may use it.
//
// A packet every few seconds keeps NAT routers from forgetting a connection, and shows when they
// have. A gRPC ping would wake several threads on both sides, for every peer, and the kernel's
// keepalive wakes none. gRPC has no setting for that. But it sets TCP_USER_TIMEOUT on each socket
// to the channel's ping timeout. So the daemon intercepts connect(), tells the two kinds of channel
// by that value, and sets the options itself:
//
// - A channel for *pipes*, the streams that carry weights, has kPipeTimeoutMs, and gets the
//   keepalive.
// - A channel for control calls has kCallPingTimeoutMs, and gets a shorter TCP_USER_TIMEOUT.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

// How long gRPC waits for a ping on a channel for calls. It is long, because a busy daemon answers
// late, and a new handshake would add to its load.
constexpr int kCallPingTimeoutMs = 20'000;
// How long its data may stay unacknowledged. Even a busy daemon's kernel acknowledges at once, so a
// network that drops all packets can be noticed sooner.
constexpr int kCallAckTimeoutMs = 5'000;

// Called by the daemon's own connect() (ucx/tcp_guard.cc). It leaves all other sockets alone.
inline void LetKernelWatch(int socket) {
  constexpr int kYes = 1;
  // A probe after 5 idle seconds, and then every 2, leaves several tries within kPipeTimeoutMs.
  constexpr int kIdleSeconds = 5;
  constexpr int kRepeatSeconds = 2;
  int timeout_ms = 0;
  socklen_t bytes = sizeof timeout_ms;
  getsockopt(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, &timeout_ms, &bytes);
  if (timeout_ms == kCallPingTimeoutMs)
    setsockopt(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, &kCallAckTimeoutMs, sizeof kCallAckTimeoutMs);
  if (timeout_ms != kPipeTimeoutMs) return;
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &kIdleSeconds, sizeof kIdleSeconds);
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &kRepeatSeconds, sizeof kRepeatSeconds);
  setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &kYes, sizeof kYes);
}

}  // namespace weightmesh
