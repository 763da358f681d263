// Finds the machines whose work the others take over, and how far each machine has come.
#include "daemon/core/collective/takeover_rules.h"

#include <algorithm>

#include "daemon/core/collective/loss_rules.h"
#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {

std::vector<uint64_t> FindMembersToDrop(const MemberStatus& own, const RemoteMembers& others) {
  std::vector<uint64_t> ids;
  if (!own.deals) return ids;
  for (const auto& [id, other] : others.all()) {
    const MemberStatus& status = other.status;
    // One that has left cannot return under its id.
    const bool may_return = !status.has_left && !status.has_succeeded && !others.IsDropped(other);
    if (status.position.generation == own.position.generation && may_return &&
        (status.hangs || !other.is_present())) {
      ids.push_back(id);
    }
  }
  if (!ids.empty() && !HasQuorum(own, others)) ids.clear();
  return ids;
}

std::vector<MachineProgress> DescribeMachines(const MemberStatus& own,
                                              const RemoteMembers& others) {
  std::vector<MachineProgress> machines(own.position.machines);
  for (const uint32_t node_rank : TrainingRanks(own.position, others)) {
    if (node_rank < machines.size()) machines[node_rank].trains = 1;
  }
  // Of a rank's successive holders, the last one that has trained has come furthest.
  const auto add = [&](const MemberStatus& status) {
    if (status.position.generation != own.position.generation ||
        status.position.node_rank >= machines.size()) {
      return;
    }
    MachineProgress& machine = machines[status.position.node_rank];
    if (status.work.dealt_step <= machine.dealt_step) return;
    machine = {machine.trains, status.step_us, status.work.synced_step, status.work.dealt_step};
  };
  add(own);
  for (const auto& [id, other] : others.all()) add(other.status);
  return machines;
}

}  // namespace weightmesh::collective
