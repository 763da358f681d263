// Decides when the machines of a `weightmesh run --ddp` job that *deals* its work take over that of
// another one. They then *drop* it for good, so that no step is trained twice: if it returns, its
// script must start again, and join like a new one. All are pure functions of the machines'
// statuses. The deal itself is made in the ranks (client/src/dealing).
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// The ids of the members that `own` must drop. Only a side with a quorum drops any.
std::vector<uint64_t> FindMembersToDrop(const MemberStatus& own, const RemoteMembers& others);

// What the ranks need to deal, by node rank.
std::vector<MachineProgress> DescribeMachines(const MemberStatus& own, const RemoteMembers& others);

}  // namespace weightmesh::collective
