// Narrows the user's choice of devices and transports to one UcxNetwork. Any thread.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "daemon/transport/ucx/ucx_settings.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "daemon/transport/ucx/wanted_devices.h"

namespace weightmesh {

// Those of `wanted` that belong to `network`. Unimplemented, with the reason, if there are none.
absl::StatusOr<WantedDevices> DevicesFor(UcxNetwork network, WantedDevices wanted,
                                         const std::string& sys_root = "/sys");

// The value for UCX_TLS that allows what the user allows, except the transports of the other
// network and those of shared memory. Unimplemented if the user allows only the other network.
//
// Shared memory carries no messages with error handling, but would end the start if it is short.
absl::StatusOr<std::string> TransportsFor(UcxNetwork network, const UcxSettings& user);

}  // namespace weightmesh
