// Plans who sends what in a *transfer*, the exact copy of state from one trainer (the *winner*) to
// the other *members*. The state is divided into numbered *parts*. A member either *wants* a part,
// already *holds* the same bytes, or ignores it.
//
// The members that hold or want a part form a chain, and each one that wants it reads from the one
// before it. So nobody sends or receives a part twice, and all links work at once. The chain begins
// at the winner, and goes site by site, where a *site* is a group of machines that share an uplink.
// Within a site the holders come first. So a part enters a site at most once, and not at all if a
// member there holds it.
#pragma once

#include <cstdint>

#include "absl/types/span.h"
#include "daemon/core/messages/transfer_member.h"

namespace weightmesh {

// What one member does with one part. It has nothing to do if both neighbours are null.
struct ChainNeighbors {
  const TransferMember* source = nullptr;  // null: the member does not want the part
  const TransferMember* reader = nullptr;  // null: nobody reads it from this member
};

// Orders the members, the winner first: by the highest priority (`rank`), then the lowest name.
bool WinsOver(const TransferMember& a, const TransferMember& b);

// The neighbours of `own` in the chain of `part`. Part 0 is the list of the winner's parts and
// checksums, which all others want. REQUIRES: `members` begin with the winner, and `own` is one of
// them.
ChainNeighbors NeighborsInChain(absl::Span<const TransferMember> members, const TransferMember& own,
                                uint32_t part);

}  // namespace weightmesh
