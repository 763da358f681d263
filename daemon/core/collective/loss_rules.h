// Decides when the loss of a machine ends a `weightmesh run --ddp` job's *world* (one start of the
// script on all machines), and what follows. No value can stand in for a lost rank, so a job trains
// on only if it deals that rank's work to the others, or if the user has told it to keep going. All
// are pure functions of the machines' statuses.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

struct Loss {
  uint64_t node_rank = 0;
  std::string text;  // names the machine and the cause, for the user
};

// The loss that ends this machine's script, if there is one. A job that deals or keeps going ends
// at its finish if it lacks rank 0, because the script's files are then missing. One that deals
// also ends without a quorum.
std::optional<Loss> FindLoss(const MemberStatus& own, const RemoteMembers& others);

// Whether this machine's side may go on with fewer machines. Those that are only silent may be
// doing the same, so it needs most of the living ones, or half of them with the lowest rank.
bool HasQuorum(const MemberStatus& own, const RemoteMembers& others);

// What this machine's agent does after a loss. `restarts` says that the user allows restarts.
Recovery ChooseRecovery(const MemberStatus& own, const RemoteMembers& others, bool restarts);

}  // namespace weightmesh::collective
