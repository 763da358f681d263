// The rules that name a run's bottleneck while some trainers make no steps at all.
#pragma once

#include <vector>

#include "daemon/core/progress/blame.h"
#include "daemon/core/progress/pace_statistics.h"

namespace weightmesh::bottleneck {

// Explains a long wait that still goes on, or returns nothing. Step times cannot show its cause,
// because nobody makes a step. So it looks at what each trainer is doing now.
std::vector<Bottleneck> ExplainLongWait(const PacedReplicas& replicas);

// Reports a trainer that has stopped making steps. It is blamed only if the others train on.
// REQUIRES: `replicas` is not empty.
Finding IdleTrainer(const PacedReplicas& replicas);

}  // namespace weightmesh::bottleneck
