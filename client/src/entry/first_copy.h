// Gives all replicas that start a run together (its *founders*) bitwise equal initial weights, much
// as DDP broadcasts those of rank 0. The daemons choose whose weights all get, and this is the
// trainer's side of the copy. It runs on the trainer's thread.
#pragma once

#include "client/src/link/wait_limit.h"
#include "client/src/round/session.h"

namespace weightmesh::client {

// Blocks until all founders have the chosen weights. They go through the memory shared with the
// daemon. If that holds only a fragment of the model, a separate Transfer moves them instead.
//
// START_TIMEOUT: nothing has moved within `limit`. After ALONE, `*must_join` says that the daemon
// lives and the others have begun without this replica, which should then join them.
Status CopyFirstWeights(const LocalModel& model, Session* session, const Weights& weights,
                        WaitLimit limit, bool* must_join);

}  // namespace weightmesh::client
