// Drain: makes all replicas of a daemon leave. Used from one thread.
#pragma once

#include "absl/status/status.h"
#include "daemon/ctl/command_line.h"
#include "daemon/ctl/mesh_client.h"

namespace weightmesh::ctl {

// Returns when all replicas of the daemon have left or died. Prints each of them, with its last
// round, and then that it has left. With line.json prints the DrainReply alone.
absl::Status Drain(const CommandLine& line, MeshClient* client);
// The same for the daemons of line.machine, which `client` knows.
absl::Status DrainMachine(const CommandLine& line, const std::shared_ptr<const TlsMaterial>& tls,
                          MeshClient* client);

}  // namespace weightmesh::ctl
