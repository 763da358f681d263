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
// network. Empty: the user's setting, or UCX's default, can stay. Unimplemented if the user allows
// only the other network.
absl::StatusOr<std::string> TransportsFor(UcxNetwork network, const UcxSettings& user);

}  // namespace weightmesh
