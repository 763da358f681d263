// The commands with which an operator *steers* a running job from the command-line tool
// weightmeshctl:
//
//   checkpoint  all replicas save, and train on
//   stop        all replicas save, and end
//   evict       a machine leaves the job, and is kept out
//   admit       an evicted machine may join again
//   undrain     a daemon that was emptied of trainers (drained) accepts them again
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "daemon/ctl/command_line.h"
#include "daemon/ctl/mesh_client.h"

namespace weightmesh::ctl {

struct SteerOutcome {
  std::string text;          // to print
  bool is_complete = false;  // the command has worked wherever it could
};

// Whether `command` is one of these five.
bool IsSteering(Command command);

// These render the daemon's reply to `command`: the first for checkpoint and stop, and the second
// for the other three.
SteerOutcome DescribeSaves(Command command, const v1::SaveReply& reply);
SteerOutcome DescribeMachines(Command command, const v1::MachineReply& reply);

// Sends the command, and waits for the daemon's answer. The text is JSON if `line` asks for that.
// REQUIRES: IsSteering(line.command).
absl::StatusOr<SteerOutcome> Steer(const CommandLine& line, MeshClient* client);

}  // namespace weightmesh::ctl
