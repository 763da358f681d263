// Assigns the replicas' roles in syncing the model: the owner of each segment, a replacement for an
// owner that has stopped replying, and each site's delegates. Every replica computes these by
// itself from its list of members, with a hash (Affinity) that gives the same result everywhere.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - A *site* is a group of machines behind one slow uplink. For each segment, one replica there is
//   the *delegate*, which sends the mean of the site's updates to the owner as one *sum*.
// - A replica on a much slower link than most is *left out*: it owns no segments, and nobody waits
//   for its updates.
// - A peer is *silent* if it has not replied in time.
//
// The protocol calls Set when the daemon's list changes, and sets the peers' flags itself. After
// either it calls Reassign, which fills these members. The id 0 means "nobody".
// - `eligible_`: the replicas that may own segments.
// - `assigned_` and `owners_`: by segment, the owner before and after silent ones are replaced.
// - `delegates_`: by site and segment, the delegate.
// - `targets_`: by segment, where this replica (`self_`, or own()) sends its update.
// - `candidates_`: the inputs of the last assignment. `generation_` counts the assignments.
#include "client/src/sync/global/state/membership.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {

// Replaces the list of peers, and keeps what is known about those that stay. Returns the ones that
// have left. A replica that joins again has lost its state, so it is returned, too.
std::vector<PeerId> Membership::Set(std::span<const mail::Member> members, uint64_t step) {
  std::map<PeerId, Peer> before = std::exchange(peers_, {});
  for (const mail::Member& member : members) {
    Peer& peer = peers_[member.id];
    // `peer.step` is the training step by which the peer's next update is expected. An owner counts
    // the peer in its mean until shortly after that step.
    peer = {.member = member, .step = step};
    const auto known = before.find(member.id);
    if (known == before.end()) continue;
    // The daemon's flag `is_joining` is set until the replica has entered the run.
    const bool was_joining = known->second.member.is_joining != 0;
    // One that joins again stays in `before`, and so is returned.
    const bool joins_again = member.is_joining > known->second.member.is_joining;
    if (joins_again) continue;
    peer = known->second;
    // A replica that has just joined needs some time until its first update. Until then no owner
    // waits for it, or counts it in its mean.
    if (was_joining) {
      peer.is_absent = true;
      peer.step = 0;
    }
    peer.member = member;
    before.erase(known);
  }
  std::vector<PeerId> gone;
  gone.reserve(before.size());
  for (const auto& [id, peer] : before) gone.push_back(id);
  return gone;
}

// The replicas that may own segments, sorted by id. Those that have only an 8-bit copy of the model
// so far are eligible only if nobody else is.
std::vector<PeerId> Membership::EligibleOwners() const {
  std::vector<PeerId> exact;
  std::vector<PeerId> quantized;
  for (const auto& [id, peer] : peers_) {
    if (peer.member.is_joining != 0 || IsLeftOut(peer)) continue;
    std::vector<PeerId>& group = peer.is_quantized ? quantized : exact;
    group.push_back(id);
  }
  return exact.empty() ? quantized : exact;
}

// Recomputes all roles. Returns false early if nothing that they depend on has changed.
bool Membership::Reassign() {
  // Slow replicas are left out only while they are a minority (IsLeftOut).
  int fast_minus_slow = 0;
  for (const auto& [id, peer] : peers_) {
    if (peer.member.is_joining == 0) fast_minus_slow += peer.is_slow ? -1 : 1;
  }
  slow_are_minority_ = fast_minus_slow > 0;
  std::vector<PeerId> eligible = EligibleOwners();
  std::vector<Candidate> candidates;
  candidates.reserve(peers_.size());
  for (const auto& [id, peer] : peers_)
    candidates.push_back(
        {id, peer.member.site, std::ranges::binary_search(eligible, id), peer.is_silent});
  if (candidates == candidates_) return false;
  candidates_ = std::move(candidates);
  ++generation_;
  owned_parameters_ = 0;
  delegates_.clear();
  // Nobody can own, or the daemon does not list this replica yet. So all roles are 0.
  if (eligible.empty() || own() == nullptr) {
    owners_ = targets_ = std::vector<PeerId>(layout_.count());
    return true;
  }
  if (eligible != eligible_) {
    eligible_ = eligible;
    assigned_ = AssignOwners(layout_, eligible);
  }
  // This replica may be the only one that finds an owner silent. So only that owner's segments
  // move, and all others keep the owner that the other replicas compute. Each goes to the replying
  // replica with the lowest hash for it, or to this one if there is none.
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

// Gives each site of two or more replicas a delegate for every segment. In the owner's own site,
// the owner is the delegate. The site 0 means "none".
void Membership::ChooseDelegates(const std::vector<PeerId>& eligible) {
  std::map<uint64_t, size_t> sizes;
  for (const auto& [id, peer] : peers_) ++sizes[peer.member.site];
  std::map<uint64_t, std::vector<PeerId>> sites;
  for (const PeerId id : eligible) sites[peers_.at(id).member.site].push_back(id);
  for (const auto& [site, members] : sites) {
    if (site == 0 || sizes[site] < 2) continue;
    std::vector<PeerId>& delegates = delegates_[site];
    delegates = owners_;
    for (uint32_t k = 0; k < delegates.size(); ++k) {
      if (peers_.at(owners_[k]).member.site != site)
        delegates[k] = std::ranges::min(members, {}, [k](PeerId id) { return Affinity(id, k); });
    }
  }
}

// Where `peer` sends its updates of the segment: to its site's delegate, or else to the owner.
PeerId Membership::TargetOf(const Peer& peer, uint32_t segment) const {
  const auto found = delegates_.find(peer.member.site);
  return (found != delegates_.end() ? found->second : owners_)[segment];
}

// From whom `peer` gets the segment's outer steps. A delegate gets them from the owner.
PeerId Membership::SourceOf(const Peer& peer, uint32_t segment) const {
  const PeerId target = TargetOf(peer, segment);
  return target != peer.member.id ? target : owners_[segment];
}

Peer* Membership::Find(PeerId id) {
  const auto found = peers_.find(id);
  return found == peers_.end() ? nullptr : &found->second;
}

// All other replicas, beginning with this one's successor. So the replicas do not all send to the
// same peer first.
std::vector<PeerId> Membership::Others() const {
  std::vector<PeerId> others;
  for (const auto& [id, peer] : peers_) {
    if (id != self_) others.push_back(id);
  }
  std::rotate(others.begin(), std::ranges::upper_bound(others, self_), others.end());
  return others;
}

}  // namespace weightmesh::client::global
