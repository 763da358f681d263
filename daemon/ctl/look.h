// Look: asks the daemon once and returns the answer as text. Used from one thread.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "daemon/ctl/command_line.h"
#include "daemon/ctl/mesh_client.h"

namespace weightmesh::ctl {

// The answer to the command of `line`, as a table or as JSON. Ends with a newline.
absl::StatusOr<std::string> Look(const CommandLine& line, MeshClient* client);

}  // namespace weightmesh::ctl
