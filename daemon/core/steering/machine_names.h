// Finds the machine that an operator means by a name. Pure.
#pragma once

#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "daemon/core/messages/steering.h"

namespace weightmesh {

// A daemon, and all that it may be called by.
struct NamedNode {
  NodeId node;
  MachineId machine = 0;  // 0: it has no launcher
  std::string host_name;
  std::string control_address;
  std::vector<std::string> replica_names = {};
  bool answers = false;
};

// As in: "node-a (3f2a9c01 at 10.0.0.1:7473)".
std::string DescribeMachine(NodeId node, absl::string_view host_name, absl::string_view address);

// Lists `names` for a message, and counts those that would make it too long.
std::string ListNames(const std::vector<std::string>& names);

// The daemons of the one machine that `name` fits, as EvictRequest.machine describes. A machine
// whose daemon answers goes before one that is gone. NotFound lists all machines, and
// InvalidArgument those that the name fits.
absl::StatusOr<std::vector<NamedNode>> FindMachine(absl::string_view name,
                                                   const std::vector<NamedNode>& nodes);

}  // namespace weightmesh
