// Averages the *scalars* of a run, the named numbers that its trainers report, such as the loss.
// Each trainer can read the means back without an all-reduce. Used only on the event loop's thread.
//
// A replica's newest values are part of its status, which the daemons send each other regularly
// anyway. A new value causes no extra message, so the means lag a little.
#pragma once

#include <vector>

#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/scalars.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The mean of each name over the live and reachable replicas that report it, sorted by name. If
// there are more than kScalarsMax names, those with the most replicas are kept.
std::vector<RunScalar> MeanScalars(const NodeContext& context, const Run& run);

// Stores the values that were read from the local trainers, for the next status messages. Then
// emits ShowScalars for each of these trainers, which gives it the means of its run.
void TakeScalars(const ScalarsRead& event, const LocalReplicas& replicas, NodeContext* context);

}  // namespace weightmesh
