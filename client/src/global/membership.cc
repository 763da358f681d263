// Assigns the roles of the global model (membership.h): the owner of each segment, a replacement
// for an owner that has stopped replying, and each site's delegates. Every replica computes these
// by itself from its list of members, with a hash that gives the same result everywhere.
#include "client/src/global/membership.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {

std::vector<PeerId> Membership::Set(std::span<const mail::Member> members, uint64_t step) {
  std::map<PeerId, Peer> before = std::exchange(peers_, {});
  for (const mail::Member& member : members) {
    Peer& peer = peers_[member.id] = {member, step};
    const auto known = before.find(member.id);
    if (known == before.end() || member.is_joining > known->second.member.is_joining) continue;
    peer = known->second;
    // A replica that has just joined needs some rounds until its first update. Nobody waits for it.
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

// Joiners with a quantized model own segments only if nobody else can.
std::vector<PeerId> Membership::EligibleOwners() const {
  std::vector<PeerId> exact;
  std::vector<PeerId> quantized;
  for (const auto& [id, peer] : peers_) {
    if (peer.member.is_joining == 0 && !IsLeftOut(peer))
      (peer.is_quantized ? quantized : exact).push_back(id);
  }
  return exact.empty() ? quantized : exact;
}

// This replica may be the only one that finds an owner silent. So only that owner's segments move,
// and all others keep the owner that the other replicas compute.
bool Membership::Reassign() {
  int fast_lead = 0;
  for (const auto& [id, peer] : peers_)
    fast_lead += peer.member.is_joining != 0 ? 0 : peer.is_slow ? -1 : 1;
  slow_are_minority_ = fast_lead > 0;
  std::vector<PeerId> eligible = EligibleOwners();
  std::vector<Candidate> candidates;
  candidates.reserve(peers_.size());
  for (const auto& [id, peer] : peers_)
    candidates.push_back(
        {id, peer.member.site, std::ranges::binary_search(eligible, id), peer.is_silent});
  if (std::exchange(candidates_, candidates) == candidates) return false;
  ++generation_;
  owned_parameters_ = 0;
  delegates_.clear();
  if (eligible.empty() || own() == nullptr) {
    owners_ = targets_ = std::vector<PeerId>(layout_.count());
    return true;
  }
  if (std::exchange(eligible_, eligible) != eligible) assigned_ = AssignOwners(layout_, eligible);
  std::erase_if(eligible, [this](PeerId id) { return peers_.at(id).is_silent; });
  std::vector<PeerId> owners = assigned_;
  for (uint32_t k = 0; k < owners.size(); ++k) {
    if (!peers_.at(owners[k]).is_silent) continue;
    owners[k] = eligible.empty()
                    ? self_
                    : std::ranges::min(eligible, {}, [k](PeerId id) { return Affinity(id, k); });
  }
  owners_ = std::move(owners);
  ChooseDelegates(eligible);
  for (uint32_t k = 0; k < targets_.size(); ++k) {
    targets_[k] = TargetOf(*own(), k);
    WEIGHTMESH_INVARIANT(peers_.contains(owners_[k]) && peers_.contains(targets_[k]));
    owned_parameters_ += Owns(k) ? layout_.segments[k].size : 0;
  }
  return true;
}

void Membership::ChooseDelegates(const std::vector<PeerId>& eligible) {
  std::map<uint64_t, size_t> sizes;
  for (const auto& [id, peer] : peers_) ++sizes[peer.member.site];
  std::map<uint64_t, std::vector<PeerId>> sites;
  for (const PeerId id : eligible) sites[peers_.at(id).member.site].push_back(id);
  for (const auto& [site, members] : sites) {
    if (site == 0 || sizes[site] < 2) continue;
    std::vector<PeerId>& delegates = delegates_[site] = owners_;
    for (uint32_t k = 0; k < delegates.size(); ++k) {
      if (peers_.at(owners_[k]).member.site != site)
        delegates[k] = std::ranges::min(members, {}, [k](PeerId id) { return Affinity(id, k); });
    }
  }
}

PeerId Membership::TargetOf(const Peer& peer, uint32_t segment) const {
  const auto found = delegates_.find(peer.member.site);
  return (found != delegates_.end() ? found->second : owners_)[segment];
}

PeerId Membership::SourceOf(const Peer& peer, uint32_t segment) const {
  const PeerId target = TargetOf(peer, segment);
  return target != peer.member.id ? target : owners_[segment];
}

Peer* Membership::Find(PeerId id) {
  const auto found = peers_.find(id);
  return found == peers_.end() ? nullptr : &found->second;
}

std::vector<PeerId> Membership::Others() const {
  std::vector<PeerId> others;
  for (const auto& [id, peer] : peers_) {
    if (id != self_) others.push_back(id);
  }
  std::rotate(others.begin(), std::ranges::upper_bound(others, self_), others.end());
  return others;
}

}  // namespace weightmesh::client::global
