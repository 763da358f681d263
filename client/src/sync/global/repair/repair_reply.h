// Answers a peer that has missed outer steps of one *segment* (slice) of the shared model, or that
// joins and has no values yet. repair.h is the side that asks.
#pragma once

#include <cstdint>

#include "client/src/sync/global/exchange/owner.h"
#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

// The version of the segment that this replica can serve. It is zero unless the values are exact.
Version ServableVersion(const GlobalModel& model, uint32_t segment);

// Queues the reply, and updates the peer's subscription to future steps in `owner`. `servable` is
// the ServableVersion at the request's arrival. REQUIRES: `from` is a known peer.
void ReplyToRepairRequest(PeerId from, const RepairRequest& request, const Version& servable,
                          Context* context, Owner* owner);

}  // namespace weightmesh::client::global
