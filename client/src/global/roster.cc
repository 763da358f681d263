// Who may own, and who takes the place of a silent owner.
#include "client/src/global/roster.h"

#include <utility>

namespace weightmesh::client::global {

std::vector<PeerId> Roster::Set(std::span<const mail::Member> members, uint64_t step) {
  std::map<PeerId, Peer> before = std::exchange(peers_, {});
  for (const mail::Member& member : members) {
    Peer& peer = peers_[member.id] = {member, step};
    const auto known = before.find(member.id);
    if (known == before.end() || member.is_joining > known->second.member.is_joining) continue;
    peer = known->second;
    // A joiner's first step is some rounds away, and nobody waits for that.
    peer.is_absent |= peer.member.is_joining != 0;
    if (peer.member.is_joining != 0) peer.step = 0;
    peer.member = member;
    before.erase(known);
  }
  std::vector<PeerId> gone;
  gone.reserve(before.size());
  for (const auto& [id, peer] : before) gone.push_back(id);
  return gone;
}

// Only this replica may find an owner silent, so that must not move the segments of other owners.
std::vector<PeerId> Roster::Reassign() {
  int surplus = 0;
  for (const auto& [id, peer] : peers_)
    surplus += peer.member.is_joining != 0 ? 0 : peer.is_slow ? -1 : 1;
  are_slow_few_ = surplus > 0;
  std::vector<PeerId> able;
  for (const auto& [id, peer] : peers_) {
    if (peer.member.is_joining == 0 && !IsLeftOut(peer)) able.push_back(id);
  }
  if (able.empty()) return std::exchange(owners_, std::vector<PeerId>(layout_.count()));
  if (std::exchange(able_, able) != able) assigned_ = AssignOwners(layout_, able);
  std::erase_if(able, [this](PeerId id) { return peers_.at(id).is_silent; });
  std::vector<PeerId> owners = assigned_;
  for (uint32_t k = 0; k < owners.size(); ++k) {
    if (!peers_.at(owners[k]).is_silent) continue;
    owners[k] = able.empty()
                    ? self_
                    : std::ranges::min(able, {}, [k](PeerId id) { return Affinity(id, k); });
  }
  return std::exchange(owners_, std::move(owners));
}

Peer* Roster::Find(PeerId id) {
  const auto found = peers_.find(id);
  return found == peers_.end() ? nullptr : &found->second;
}

std::vector<PeerId> Roster::Others() const {
  std::vector<PeerId> others;
  for (const auto& [id, peer] : peers_) {
    if (id != self_) others.push_back(id);
  }
  std::rotate(others.begin(), std::ranges::upper_bound(others, self_), others.end());
  return others;
}

}  // namespace weightmesh::client::global
