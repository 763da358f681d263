// Membership: the replicas of a global model as one of them knows them, and who owns each segment.
// Pure.
//
// Replicas need not agree on this. While they differ, a segment waits or gets two owners, and the
// versions then decide.
#pragma once

#include <cmath>
#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "client/src/global/message.h"
#include "proto/mail.h"

namespace weightmesh::client::global {

struct Peer {
  mail::Member member;
  uint64_t step = 0;               // by which its next update should be here
  bool is_slow = false;            // as it says itself: see Datagram
  bool is_quantized = false;       // likewise
  bool is_silent = false;          // its process does not answer
  uint32_t sender = 0;             // of its updates' tags
  bool is_absent = false;          // it has missed an exchange here, and has sent no update since
  double requested_at = INFINITY;  // of the oldest request since its last datagram
  double contacted_at = 0;

  bool trains() const { return member.is_joining == 0 && member.is_ahead == 0 && !is_silent; }
};

class Membership {
 public:
  // `layout` must outlive this.
  Membership(const Layout* layout, PeerId self) : layout_(*layout), self_(self) {}

  // Returns the replicas that are gone, or join anew. New ones count as training at `step`.
  std::vector<PeerId> Set(std::span<const mail::Member> members, uint64_t step);
  // Call it after a change of the members or their flags. Returns false, and is quick, if that
  // changes no role.
  bool Reassign();
  // Counters the calls that have returned true.
  uint64_t generation() const { return generation_; }

  PeerId self() const { return self_; }
  // With this replica.
  std::map<PeerId, Peer>& peers() { return peers_; }
  const std::map<PeerId, Peer>& peers() const { return peers_; }
  Peer* Find(PeerId id);
  const Peer* own() const { return peers_.contains(self_) ? &peers_.at(self_) : nullptr; }
  // Each replica begins with another one, so that they do not all send to the same at once.
  std::vector<PeerId> Others() const;

  // By segment; 0: there is none.
  const std::vector<PeerId>& owners() const { return owners_; }
  bool Owns(uint32_t segment) const { return owners_[segment] == self_; }
  size_t owner_count() const { return eligible_.size(); }
  uint64_t owned_parameters() const { return owned_parameters_; }
  // By segment: who gets this replica's update. That is its site's delegate, or else the owner.
  const std::vector<PeerId>& targets() const { return targets_; }
  bool Gathers(uint32_t segment) const { return targets_[segment] == self_; }
  // From whom `peer` gets the steps.
  PeerId SourceOf(const Peer& peer, uint32_t segment) const;
  // Whether its updates come to this replica through a delegate.
  bool IsInOtherSite(const Peer& peer) const {
    return delegates_.contains(peer.member.site) && peer.member.site != own()->member.site;
  }
  // Whether an exchange waits for that replica.
  bool IsAwaited(const Peer& peer) const {
    return peer.trains() && !peer.is_absent && !IsLeftOut(peer);
  }
  // Only a minority can be slower than the rest.
  bool IsLeftOut(const Peer& peer) const { return peer.is_slow && slow_are_minority_; }

 private:
  // What the roles depend on.
  struct Candidate {
    PeerId id;
    uint64_t site;
    bool is_eligible;
    bool is_silent;

    friend bool operator==(const Candidate&, const Candidate&) = default;
  };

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
  std::vector<PeerId> eligible_;  // to own
  std::vector<PeerId> assigned_;  // among those, by segment
  std::vector<PeerId> owners_ = std::vector<PeerId>(layout_.count());
  // By site and segment. In the owner's site it is the owner. A site of one replica has none.
  std::map<uint64_t, std::vector<PeerId>> delegates_;
  std::vector<PeerId> targets_ = owners_;
};

}  // namespace weightmesh::client::global
