// Puts right what the daemon has inherited from the process that started it. Main thread, before
// there are other threads.
#pragma once

#include "absl/status/status.h"

namespace weightmesh {

// Raises the soft limit of open files, takes the owner's
// bits out of the umask, and removes gRPC's tuning from the environment. Call it first of all.
void ResetInherited();

// ResourceExhausted if too few descriptors are left for a start. gRPC and UCX would abort then.
absl::Status CheckRoomToStart();

}  // namespace weightmesh
