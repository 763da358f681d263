// Ends UCX's TCP connections when their packets are lost for good; any thread.
//
// UCX sends a message over each idle connection every second. That keeps routers from forgetting
// the connection. A router may still lose it, for example in a restart, and then drops its packets.
// TCP would repeat that message for 15 minutes, and its own keepalive does not run meanwhile. With
// a timeout the link breaks, and the daemon makes a new one before the next exchange.
// The link also breaks if a paused daemon takes no data for that long. The mesh has then held that
// daemon for dead for some time.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

namespace weightmesh {

constexpr unsigned kUnacknowledgedMax_ms = 15'000;

// A listening socket passes the timeout on to its connections. Other sockets than TCP's ignore it.
inline void SetTcpTimeout(int socket) {
  setsockopt(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, &kUnacknowledgedMax_ms,
             sizeof kUnacknowledgedMax_ms);
}

}  // namespace weightmesh
