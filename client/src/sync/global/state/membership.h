// Membership: the replicas of a run as this replica knows them, and the role of each in syncing the
// model. It has no clock or I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - A *site* is a group of machines behind one slow uplink. For each segment, one replica there is
//   the *delegate*, which sends the mean of the site's updates to the owner as one *sum*.
// - A *target* is where a replica sends its update of a segment: its delegate, or else the owner.
// - An *exchange* is one cycle of a segment: the updates go in, and one outer step comes out.
//
// Usage: the protocol calls Set when the daemon's list changes, and writes the flags of each Peer
// itself as messages arrive or time out. After either it calls Reassign, which updates the roles.
//
// Replicas need not agree on the membership. While they differ, a segment either waits or has two
// owners. Its history then forks, and the branch with more training wins (record.h).
//
// Invariant: each owner and target is a known peer, or all are 0 because nobody can own.
#pragma once

#include <cmath>
#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "client/src/sync/global/format/message.h"
#include "proto/mail.h"

namespace weightmesh::client::global {

struct Peer {
  mail::Member member;        // what the daemon says about it
  uint64_t step = 0;          // the step of the run by which its next update should have arrived
  bool is_slow = false;       // its link is slow, as its last Datagram has said
  bool is_quantized = false;  // it has only an 8-bit model so far, as that Datagram has said
  bool is_silent = false;     // it has not replied in time
  uint32_t sender = 0;        // the random id in its updates (Tag::sender)
  float samples = 0;          // as in the last of its updates that had them, if that came here
  bool is_absent = false;     // it has missed an exchange here, and has sent no update since
  double requested_at = INFINITY;  // when the oldest unanswered request was sent to it
  double contacted_at = 0;         // when the last datagram was sent to it

  // Whether it takes part in the training. It does not while it joins, has run ahead of replicas
  // that wait, or fails to reply.
  // `is_joining` and `is_ahead` are the daemon's flags for the first two cases.
  bool trains() const { return member.is_joining == 0 && member.is_ahead == 0 && !is_silent; }
};

class Membership {
 public:
  // `layout` must outlive this.
  Membership(const Layout* layout, PeerId self) : layout_(*layout), self_(self) {}

  // Takes the daemon's list of replicas. Returns those that have left or are joining again, whose
  // state the caller must drop. New ones count as training at `step`.
  std::vector<PeerId> Set(std::span<const mail::Member> members, uint64_t step);
  // Recomputes the roles after a change of the members or their flags. Returns false, cheaply, if
  // no role can have changed.
  bool Reassign();
  // Rises each time that Reassign returns true.
  uint64_t generation() const { return generation_; }

  PeerId self() const { return self_; }
  // All replicas, including this one.
  std::map<PeerId, Peer>& peers() { return peers_; }
  const std::map<PeerId, Peer>& peers() const { return peers_; }
  Peer* Find(PeerId id);
  const Peer* Find(PeerId id) const { return peers_.contains(id) ? &peers_.at(id) : nullptr; }
  const Peer* own() const { return Find(self_); }
  // All other replicas. Each replica's list begins with its successor, so that they do not all send
  // to the same peer at once.
  std::vector<PeerId> Others() const;

  // By segment; 0 if there is no owner.
  const std::vector<PeerId>& owners() const { return owners_; }
  bool Owns(uint32_t segment) const { return owners_[segment] == self_; }
  // How many replicas may own segments, and how many parameters this one owns.
  size_t owner_count() const { return eligible_.size(); }
  uint64_t owned_parameters() const { return owned_parameters_; }
  // By segment: where this replica sends its update. That is its site's delegate, or else the
  // owner.
  const std::vector<PeerId>& targets() const { return targets_; }
  // Whether this replica collects updates of the segment, as its owner or as a delegate.
  bool Gathers(uint32_t segment) const { return targets_[segment] == self_; }
  // The replica that forwards the segment's steps to `peer`.
  PeerId SourceOf(const Peer& peer, uint32_t segment) const;
  // Whether the peer's updates reach this replica through a delegate.
  bool IsInOtherSite(const Peer& peer) const {
    return delegates_.contains(peer.member.site) && peer.member.site != own()->member.site;
  }
  // Whether an exchange waits for that replica.
  bool IsAwaited(const Peer& peer) const {
    return peer.trains() && !peer.is_absent && !IsLeftOut(peer);
  }
  // Whether the peer is excluded for its slow link. If most replicas are slow, none is excluded.
  bool IsLeftOut(const Peer& peer) const { return peer.is_slow && slow_are_minority_; }

 private:
  // Everything about a peer that the roles depend on. Reassign compares these to detect a change.
  struct Candidate {
    PeerId id;
    uint64_t site;
    bool is_eligible;
    bool is_silent;

    friend bool operator==(const Candidate&, const Candidate&) = default;
  };

  // The replicas that neither join nor are left out. Those with an 8-bit model count only if there
  // are no others.
  std::vector<PeerId> EligibleOwners() const;
  void ChooseDelegates(const std::vector<PeerId>& eligible);
  PeerId TargetOf(const Peer& peer, uint32_t segment) const;

  const Layout& layout_;
  const PeerId self_;
  std::map<PeerId, Peer> peers_;
  bool slow_are_minority_ = true;
  std::vector<Candidate> candidates_;
  uint64_t generation_ = 0;
  uint64_t owned_parameters_ = 0;
  std::vector<PeerId> eligible_;  // the replicas that may own segments
  std::vector<PeerId> assigned_;  // by segment: the owner, before silent ones are replaced
  std::vector<PeerId> owners_ = std::vector<PeerId>(layout_.count());
  // The delegate by site and segment. In the owner's site it is the owner. A site of one replica
  // has no entry.
  std::map<uint64_t, std::vector<PeerId>> delegates_;
  std::vector<PeerId> targets_ = owners_;
};

}  // namespace weightmesh::client::global
