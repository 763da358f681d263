// Collects what the outer optimizer needs to combine the replicas' updates of one *segment* (slice)
// of the shared model. These functions change no state.
#pragma once

#include <cstdint>

#include "client/src/sync/global/exchange/pending_updates.h"
#include "client/src/sync/global/optimizer/outer_step.h"
#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

// Whether the training of `sender` in that update will be dropped instead of averaged.
bool WillBeDropped(const Context& context, const UpdateMessage& update, PeerId sender);

// Fills in all inputs but the optimizer's `state`. They are copies, so another thread can compute
// the result without the lock. REQUIRES: no outer step has included or dropped any of `chosen`.
Reduction PrepareReduction(const Context& context, uint32_t segment,
                           const PendingUpdates::Choice& chosen);

}  // namespace weightmesh::client::global
