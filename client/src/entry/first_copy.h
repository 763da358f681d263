// Gives all replicas that start a run together (its *founders*) bitwise equal initial weights. The
// daemons choose whose weights win; this is the trainer's side. It runs on the trainer's thread.
#pragma once

#include "client/src/link/wait_limit.h"
#include "client/src/round/session.h"

namespace weightmesh::client {

// Does the daemon's tasks until all founders have the winner's weights. They go through the arena,
// unless the run streams: its arena is too small, so a transfer follows. START_TIMEOUT: nothing has
// moved within `limit`. After ALONE, `*must_join` says that the daemon lives, and the others go on.
Status CopyFirstWeights(const LocalModel& model, Session* session, const Weights& weights,
                        WaitLimit limit, bool* must_join);

}  // namespace weightmesh::client
