// Decides where the checkpoint of a `weightmesh run --ddp` script gets a second copy. Scripts save
// on node rank 0, whose disk may vanish with its machine. A pure function of the machines'
// statuses.
#pragma once

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// The checkpoint that node rank 0 offers, and the machine that is to keep it. That is the one with
// the next rank, which becomes rank 0 after a loss. The order is empty if it has that checkpoint.
BackupOrder OrderBackup(const MemberStatus& own, const RemoteMembers& others);

}  // namespace weightmesh::collective
