// The means of the numbers that the trainers of a run report; core thread.
//
// Each replica's numbers are part of its ReplicaInfo, so they travel with the syncs. They are no
// news: a new value causes no call.
#pragma once

#include <vector>

#include "daemon/core/messages/events.h"
#include "daemon/core/messages/scalars.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The mean of each name over the replicas that report it, live and can be reached; sorted by name.
// Of more than kScalarsMax names, those with the most replicas are kept.
std::vector<RunScalar> MeanScalars(const NodeContext& context, const Run& run);

// Keeps the numbers for the next syncs, and emits ShowScalars for each of these trainers.
void TakeScalars(const ScalarsRead& event, const LocalReplicas& replicas, NodeContext* context);

}  // namespace weightmesh
