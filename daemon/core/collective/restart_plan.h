// Plans the restart by which a `weightmesh run --ddp` job takes a lost machine back. All machines
// then leave their *world* (one generation of the job), and form a new one from a checkpoint. A
// machine with a node rank is a *holder*, and one that waits for a rank is a *candidate*. These are
// pure functions of the machines' statuses, and their results point into those.
#pragma once

#include <cstdint>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// What a restart would make of the present machines, including this one.
struct NextWorld {
  uint64_t missing = 0;  // ranks for which there is no machine
  bool is_rank_0_held = false;
  const MemberStatus* new_rank_0 = nullptr;  // the candidate with the best claim to rank 0
  uint64_t saved_step = 0;                   // the newest checkpoint of any holder
};

// The node rank that a machine holds, or that its user has asked for. Otherwise kNone.
uint64_t RequestedRankOf(const MemberStatus& status);

// The machine whose --nnodes and --nproc-per-node the next world takes; null if none is known.
const MemberPosition* FindHost(const MemberStatus& own, const RemoteMembers& others);

// Counts only the machines whose --nnodes and --nproc-per-node match those of `host`.
NextWorld PlanNextWorld(const MemberStatus& own, const RemoteMembers& others,
                        const MemberPosition& host);

// Whether the script's loop is restartable, and a full new world could begin if all present
// machines entered again.
bool MayRestart(const MemberStatus& own, const RemoteMembers& others);

}  // namespace weightmesh::collective
