// Plans the next *world* (one generation) of a `weightmesh run --ddp` job: its first, or the one
// into which all machines restart from a checkpoint after a loss or an arrival. A machine with a
// node rank is a *holder*, and one that waits for a rank is a *candidate*. These are pure functions
// of the machines' statuses, and their results point into those.
#pragma once

#include <cstdint>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// What a start would make of the present machines, including this one.
struct NextWorld {
  uint64_t present = 0;       // the machines that could take part
  uint64_t machines_min = 0;  // the job's MIN, which a machine that joins may not have known
  uint64_t needed = 0;        // the fewest with which this world can begin
  uint64_t machines = 0;      // its size
  bool keeps_size = false;    // that is the job's MAX, however many are there
  uint64_t vacancies = 0;
  bool is_joinable = false;  // a machine that misses its start can join while the others train
  // How many more must come. Two that ask for the same rank of a fixed world count as one.
  uint64_t missing = 0;
  const MemberStatus* rank_0 = nullptr;  // null if all ask for other ranks
  bool has_known_machine = false;        // one has held a rank, or asks for one
  bool is_restart = false;               // one holds or has held a rank
  uint64_t saved_step = 0;               // the newest checkpoint that a holder knows of
  uint64_t stored_step = 0;              // the newest that one of these machines has
};

NextWorld PlanNextWorld(const MemberStatus& own, const RemoteMembers& others);

// Whether the script's loop is restartable, and a better world could begin if all present machines
// entered again. That is one with more machines, or one that has no absent ranks. A loop that deals
// restarts if it lacks rank 0, if it has fallen below its MIN, or for a machine that cannot join
// it.
bool MayRestart(const MemberStatus& own, const RemoteMembers& others);

}  // namespace weightmesh::collective
