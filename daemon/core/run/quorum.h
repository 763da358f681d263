// Whether the replicas that this node can reach are the run, or a part that is cut off; pure.
//
// A member is *lost* if its daemon is gone and nobody has reported its end. Its machine may have
// died, or may train on behind a partition, and no node can tell which. So the members that were
// lost together count as another part, and the larger part is the run. Of equal parts it is the one
// with the lowest name. Losses at different times are judged apart, as in dynamic voting, so a run
// may shrink to a few replicas.
#pragma once

#include "absl/time/time.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The failure detector gives up the nodes behind one partition within this time.
inline constexpr absl::Duration kLostTogether = absl::Minutes(1);

bool HasQuorum(const Run& run);

}  // namespace weightmesh
