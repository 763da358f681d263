// Counts how much of its run this daemon can still reach, to tell whether it is in the majority
// after a network partition. A minority keeps training, but its model must not count as the run's.
//
// A replica is *lost* if its daemon is gone and nobody has reported that it ended. Its machine may
// have died, or may train on behind a partition, and no daemon can tell which. So the replicas that
// were lost together are assumed to be the other side of a partition. Losses at different times are
// counted separately, as in dynamic voting, so a run may shrink to a few replicas and keep its
// majority.
#pragma once

#include "absl/time/time.h"
#include "daemon/core/run/run.h"
#include "proto/census.h"

namespace weightmesh {

// Losses within this time of each other count as one. The failure detector gives up all nodes
// behind one partition within it.
inline constexpr absl::Duration kLostTogether = absl::Minutes(1);

// For each loss, counts the replicas that survived it (Census::holders) among those that were there
// before (Census::replicas). Returns the worst count: a minority before a half, and a half before a
// majority. Without a loss it is 1 of 1.
Census CountSurvivors(const Run& run);

}  // namespace weightmesh
