// Plans who sends what in a *transfer*, the exact copy of state from one trainer (the *winner*) to
// the other *members*. The state is divided into numbered *parts*. A member either *wants* a part,
// already *holds* the same bytes, or ignores it.
//
// Each part is passed along a chain of the members that hold or want it, so that nobody sends or
// receives it twice. Every daemon sorts the members in the same way, so they agree on the chain
// without messages.
#include "daemon/core/transfer/chain.h"

#include <tuple>

namespace weightmesh {

// `rank` is a priority, and the higher one wins. The other fields break ties, the lower one first.
bool WinsOver(const TransferMember& a, const TransferMember& b) {
  return std::tie(b.rank, a.name, a.node, a.attach) < std::tie(a.rank, b.name, b.node, b.attach);
}

ChainNeighbors NeighborsInChain(absl::Span<const TransferMember> members, const TransferMember& own,
                                uint32_t part) {
  const TransferMember& winner = members.front();
  // Part 0 lists the winner's parts and their checksums, so everybody else wants it.
  const auto wants = [&](const TransferMember& member) {
    return &member != &winner && (part == 0 || member.differences.Wants(part));
  };
  const auto takes_part = [&](const TransferMember& member) {
    return &member == &winner || wants(member) || !member.differences.Ignores(part);
  };
  // The position in the chain. The winner's site comes first, and then site by site, so that the
  // part crosses each uplink once. Within a site the holders come first, and the members on one
  // daemon follow each other. The order of `members` breaks ties.
  const auto order = [&](const TransferMember& member) {
    const bool is_in_other_site = member.site != winner.site;
    const bool is_on_other_node = member.node != winner.node;
    return std::tuple(is_in_other_site, member.site, wants(member), is_on_other_node, member.node,
                      &member);
  };
  if (!takes_part(own)) return {};
  // Find the nearest member on each side of `own`.
  const TransferMember* before = nullptr;
  const TransferMember* after = nullptr;
  for (const TransferMember& member : members) {
    if (&member == &own || !takes_part(member)) continue;
    if (order(member) < order(own)) {
      if (before == nullptr || order(*before) < order(member)) before = &member;
    } else if (after == nullptr || order(member) < order(*after)) {
      after = &member;
    }
  }
  // Bytes move along a link of the chain only if its later member wants them.
  ChainNeighbors neighbors;
  if (wants(own)) neighbors.source = before;
  if (after != nullptr && wants(*after)) neighbors.reader = after;
  return neighbors;
}

}  // namespace weightmesh
