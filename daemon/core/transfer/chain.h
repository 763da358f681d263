// Orders the trainers of a transfer, the exact copy of state from one (the *winner*) to the others,
// into a chain for each part of the data. Pure.
//
// The members that hold or want a part form a chain, and each one that wants it reads from the one
// before it. So nobody sends or receives a part twice, and all links work at once. The chain begins
// at the winner, and goes site by site. Within a site the holders come first. So
// a part enters a site at most once, and not at all if a replica there holds it.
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

// The highest rank wins, and among equals the lowest name.
bool WinsOver(const TransferMember& a, const TransferMember& b);

// `members` begin with the winner, and `own` is one of them. All others want part 0.
ChainNeighbors NeighborsInChain(absl::Span<const TransferMember> members, const TransferMember& own,
                                uint32_t part);

}  // namespace weightmesh
