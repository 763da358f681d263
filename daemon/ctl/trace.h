// Trace: records what all daemons do, for some seconds, into one file for Perfetto. Used from one
// thread.
#pragma once

#include <memory>

#include "absl/status/status.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/ctl/command_line.h"
#include "daemon/ctl/interrupt.h"
#include "daemon/ctl/mesh_client.h"

namespace weightmesh::ctl {

// Asks the daemon of `client` for the others, and all of them for their events. Ctrl-C ends the
// recording, and the file has what came until then. Prints a summary, and a warning for each daemon
// that is missing. Fails if there is nothing to write. `tls`: as for MeshClient::Create.
absl::Status Trace(const CommandLine& line, const std::shared_ptr<const TlsMaterial>& tls,
                   MeshClient* client, Interrupt* interrupt);

}  // namespace weightmesh::ctl
