// Finds the machine that an operator means by the name in a command such as `evict`, `admit` or
// `undrain`, and words the errors if there is none or several. The name may be a host name, an
// address with or without its port, at least 8 digits of a daemon's id, or the name of a replica
// there.
#pragma once

#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "daemon/core/messages/steering.h"

namespace weightmesh {

// A daemon, with all names by which an operator may call it.
struct NamedNode {
  NodeId node;
  MachineId machine = 0;  // equal for all daemons of one machine; 0: unknown
  std::string host_name;
  std::string control_address;
  std::vector<std::string> replica_names = {};
  bool answers = false;  // it can be reached now
};

// As in: "node-a (3f2a9c01 at 10.0.0.1:7473)".
std::string DescribeMachine(NodeId node, absl::string_view host_name, absl::string_view address);

// Lists `names` for a message, and counts those that would make it too long.
std::string ListNames(const std::vector<std::string>& names);

// Returns the daemons of the one machine that `name` fits. A machine whose daemon answers is
// preferred to one that is gone. Fails with NotFound, which lists all machines, or with
// InvalidArgument, which lists the several that fit.
absl::StatusOr<std::vector<NamedNode>> FindMachine(absl::string_view name,
                                                   const std::vector<NamedNode>& nodes);

}  // namespace weightmesh
