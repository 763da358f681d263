// The daemon runs one UCX worker for RDMA and another for TCP, so that it can fall back from one to
// the other by itself. A UcxNetwork says which of the two a worker is for. These functions narrow
// the user's choice of devices and transports to that network. Any thread may use it.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "daemon/transport/ucx/ucx_settings.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "daemon/transport/ucx/wanted_devices.h"

namespace weightmesh {

// The devices of `wanted` that belong to `network`. Unimplemented, with the reason, if there are
// none. `sys_root` is where sysfs is mounted.
absl::StatusOr<WantedDevices> DevicesFor(UcxNetwork network, WantedDevices wanted,
                                         const std::string& sys_root = "/sys");

// The value for UCX_TLS that allows what the user allows, except the transports of the other
// network and those of shared memory. Unimplemented if the user allows only the other network.
//
// UCX's shared memory is always excluded. It carries no messages with error handling, which the
// daemon needs, and a shortage of it would still make UCX's start fail.
absl::StatusOr<std::string> TransportsFor(UcxNetwork network, const UcxSettings& user);

}  // namespace weightmesh
