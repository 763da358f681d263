// Counts how much of its run this node can reach, to tell whether it is in the majority after a
// partition. Pure.
//
// A member is *lost* if its daemon is gone and nobody has reported its end. Its machine may have
// died, or may train on behind a partition, and no node can tell which. So the members that were
// lost together count as another part. Losses at different times are counted apart, as in dynamic
// voting, so a run may shrink to a few replicas.
#pragma once

#include "absl/time/time.h"
#include "daemon/core/run/run.h"
#include "proto/census.h"

namespace weightmesh {

// The failure detector gives up the nodes behind one partition within this time.
inline constexpr absl::Duration kLostTogether = absl::Minutes(1);

// Of the loss with the worst verdict.
Census CountSurvivors(const Run& run);

}  // namespace weightmesh
