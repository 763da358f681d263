// Keeps the other users of this machine away from the ports on which no certificate protects a
// daemon: its plaintext control port, and UCX's data port.
//
// gRPC and UCX have no hook for a new connection. So weightmeshd replaces the C library's accept
// and connect (daemon/interposed.cc, daemon/transport/ucx/guards/tcp_guard.cc), and there is one
// guard for the process. Any thread may ask it.
#pragma once

#include "absl/status/status.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

enum class GuardedPort { kControl, kData };

// Begins to guard a daemon that listens on loopback, unless insecure_plaintext admits everybody. A
// daemon without a certificate also stops dialing the other users' loopback ports, because a daemon
// that it has called becomes a member of its mesh.
//
// Call it once, before the ports open. Errors say what to do: attach_group does not exist, or the
// kernel does not name a socket's owner.
absl::Status GuardPorts(const v1::DaemonConfig& config);

// Whether a connection that was just accepted at `port` may stay. Each refused user is logged once.
bool MayStay(int connection, GuardedPort port);

}  // namespace weightmesh
