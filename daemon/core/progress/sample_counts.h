// Tells the user how much of its data a Trainer under `weightmesh run --ddp` has read. A pure
// function.
#pragma once

#include <vector>

#include "daemon/core/messages/progress.h"
#include "daemon/core/progress/lost_machine_log.h"

namespace weightmesh {

// Every machine counts the samples of the whole job, so this takes those of the furthest.
SampleReport ReportSamples(const std::vector<ReplicaFate>& replicas);

}  // namespace weightmesh
