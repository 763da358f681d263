// Lets the kernel watch the connections to other daemons. Any thread.
//
// A packet every few seconds keeps routers from forgetting a connection, and shows when they have.
// A ping of gRPC would wake several threads on both sides, for every peer. gRPC has no setting for
// the kernel's keepalive, but it gives each socket the timeout of its own.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

// A busy daemon answers a ping as late as a call, and a new handshake would add to its load. Its
// kernel acknowledges at once, so a network that drops all packets shows sooner.
constexpr int kCallPingTimeoutMs = 20'000;
constexpr int kCallAckTimeoutMs = 5'000;

// For the program's connect (ucx/tcp_guard.cc). Changes only sockets that have kPipeTimeoutMs or
// kCallPingTimeoutMs.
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
