// Tells the user how much training the loss of a machine would cost a job under `weightmesh run
// --ddp`, whose script saves on rank 0. A pure function.
#pragma once

#include <vector>

#include "daemon/core/messages/progress.h"
#include "daemon/core/progress/lost_machine_log.h"

namespace weightmesh {

// Counts the machines whose replicas are present, or after the run those that have ended well.
CheckpointSafety JudgeCheckpoints(const std::vector<ReplicaFate>& replicas);

}  // namespace weightmesh
