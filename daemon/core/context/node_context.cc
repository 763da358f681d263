// Which members of a run can be reached.
#include "daemon/core/context/node_context.h"

#include <algorithm>

namespace weightmesh {

bool NodeContext::HasReachableMember(const Run& run) const {
  return std::any_of(run.members().begin(), run.members().end(),
                     [this](const auto& entry) { return IsReachable(entry.second); });
}

std::vector<ReplicaId> NodeContext::ReachableWaiting(const Run& run) const {
  std::vector<ReplicaId> waiting = run.Waiting();
  std::erase_if(waiting, [&](ReplicaId replica) {
    return !IsReachable(run.members().find(replica)->second);
  });
  return waiting;
}

}  // namespace weightmesh
