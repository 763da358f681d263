// The daemon's HTTP server: its port, and the site on it. Used by the main thread.
#pragma once

#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/web/curve_recorder.h"
#include "daemon/web/http_port.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

// Listens on http_address, or on its default. Null: the daemon has no HTTP server, because none is
// wanted, or because the default port is in use. Only an address that was asked for must be free.
absl::StatusOr<std::unique_ptr<HttpPort>> ListenForHttp(const v1::DaemonConfig& config);

// Answers clients of `port`, and shows the mesh to those whom `config` allows. `source` and
// `curves` must outlive the port. NotFound: a group of the configuration does not exist.
absl::Status ServeSite(const v1::DaemonConfig& config, MeshSource* source, CurveRecorder* curves,
                       const std::string& version, HttpPort* port);

}  // namespace weightmesh
