// The commands of weightmeshctl that steer a job: checkpoint, stop, evict, admit and undrain.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "client/ctl/command_line.h"
#include "client/ctl/mesh_client.h"

namespace weightmesh::ctl {

struct SteerOutcome {
  std::string text;
  bool is_complete = false;
};

bool IsSteering(Command command);

// `command` is the one that has got the reply.
SteerOutcome DescribeSaves(Command command, const v1::SaveReply& reply);
SteerOutcome DescribeMachines(Command command, const v1::MachineReply& reply);

// Waits for the daemon's answer. The text is JSON if `line` asks for that.
// REQUIRES: IsSteering(line.command).
absl::StatusOr<SteerOutcome> Steer(const CommandLine& line, MeshClient* client);

}  // namespace weightmesh::ctl
