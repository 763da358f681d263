// Detects replicas that hang or are cut off while the daemon still lists them, so that others can
// take over their share of the sync. It has no clock or I/O, and keeps its state in each Peer.
#pragma once

#include <functional>

#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

// Call it periodically. It queues the heartbeats that are due. If a peer's reply has become
// overdue, it sets Peer::is_silent and calls `on_silent`. Returns whether that happened to any
// peer.
bool DetectSilentPeers(Context* context, const std::function<void(PeerId)>& on_silent);

}  // namespace weightmesh::client::global
