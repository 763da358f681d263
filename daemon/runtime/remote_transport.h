// Makes the transports that the configuration names. Used on the main thread, at the start.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/runtime/loop/remote_paths.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

// `config` went through ValidateConfig; `data_ip` as in own_address.h. Errors name the setting and
// say what to do.

// The transports of the paths "rdma" and "tcp". Node adds that of the stream, unless its offer has
// a problem. A daemon with transport.faults has only "tcp", so that all its transfers meet them.
absl::StatusOr<RemotePaths> MakeRemotePaths(const v1::DaemonConfig& config,
                                            const std::string& data_ip);

// Why the transport cannot start yet, for people: for example a network device without a carrier.
// Empty: it can start. `waited` is how long the caller has waited so far: if one of several devices
// is ready, the others get only some seconds.
absl::StatusOr<std::string> WhyTransportMustWait(const v1::DaemonConfig& config,
                                                 const std::string& data_ip, absl::Duration waited);

}  // namespace weightmesh
