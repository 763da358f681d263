// Finds a member's predecessor and successor in the chain along which one part of a state transfer
// is copied (chain.h). Every daemon sorts the members in the same way, so they agree on the chain
// without messages.
#include "daemon/core/transfer/chain.h"

#include <tuple>

namespace weightmesh {

bool WinsOver(const TransferMember& a, const TransferMember& b) {
  return std::tie(b.rank, a.name, a.node, a.attach) < std::tie(a.rank, b.name, b.node, b.attach);
}

ChainNeighbors NeighborsInChain(absl::Span<const TransferMember> members, const TransferMember& own,
                                uint32_t part) {
  const TransferMember& winner = members.front();
  const auto wants = [&](const TransferMember& member) {
    return &member != &winner && (part == 0 || member.differences.Wants(part));
  };
  const auto takes_part = [&](const TransferMember& member) {
    return &member == &winner || wants(member) || !member.differences.Ignores(part);
  };
  // Replicas of one node follow each other, so the part crosses its link once.
  const auto order = [&](const TransferMember& member) {
    return std::tuple(member.site != winner.site, member.site, wants(member),
                      member.node != winner.node, member.node, &member);
  };
  if (!takes_part(own)) return {};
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
  return {wants(own) ? before : nullptr, after != nullptr && wants(*after) ? after : nullptr};
}

}  // namespace weightmesh
