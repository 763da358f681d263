// Resets what the daemon inherits from the process that started it, and that could break it:
// resource limits, the umask and some environment variables. Main thread, before there are other
// threads.
#pragma once

#include "absl/status/status.h"

namespace weightmesh {

// Raises the soft limit of open files, and takes the owner's bits out of the umask. Under a limit
// of address space, it keeps malloc from reserving much of that. It also removes gRPC's tuning
// variables from the environment. Call it before anything else.
void ResetInherited();

// ResourceExhausted if too few descriptors are left to start the daemon. gRPC and UCX would abort
// then.
absl::Status CheckRoomToStart();

}  // namespace weightmesh
