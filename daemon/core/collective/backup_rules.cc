// Decides where the checkpoint of a `weightmesh run --ddp` script gets a second copy.
#include "daemon/core/collective/backup_rules.h"

#include <map>

#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {

BackupOrder OrderBackup(const MemberStatus& own, const RemoteMembers& others) {
  if (!own.position.has_rank() || !Trains(own)) return {};
  // Only the lowest two ranks matter, and this runs for every step.
  std::map<uint64_t, const MemberStatus*> lowest = {{own.position.node_rank, &own}};
  for (const auto& [node_rank, other] : others.ranked()) {
    if (Trains(other->status)) lowest[node_rank] = &other->status;
    if (lowest.size() > 2) break;
  }
  if (lowest.size() < 2 || lowest.begin()->first != 0) return {};
  const uint64_t step = lowest.begin()->second->offered_step;
  const auto& [keeper, status] = *std::next(lowest.begin());
  return status->stored_step == step ? BackupOrder{} : BackupOrder{step, keeper};
}

}  // namespace weightmesh::collective
