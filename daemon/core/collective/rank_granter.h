// RankGranter: hands out the free node ranks of a `weightmesh run --ddp` job to the *candidates*,
// the machines that wait for one. Every machine has a granter, but only one of them acts at a time.
// It runs on the daemon's core thread.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

class RankGranter {
 public:
  // The pointers must outlive this.
  RankGranter(const MemberStatus* own, const RemoteMembers* membership, ReliableSender* sender)
      : own_(*own), membership_(*membership), sender_(sender) {}

  // Whether it is up to this machine to grant ranks. REQUIRES: it has a rank.
  bool IsInCharge() const;
  // Sends each candidate a rank, with `join_info`, if one is free for it. A repeated call offers
  // the same ranks.
  void GrantRanks(std::vector<const RemoteMember*> candidates, const std::string& join_info);

 private:
  // A rank that this machine has granted, and that the candidate has not taken yet.
  struct Offer {
    uint32_t node_rank = 0;
    // The candidate's RemoteMember::epoch at the last send. If that changes, it is sent again.
    uint64_t epoch = 0;
  };

  const MemberStatus& own_;
  const RemoteMembers& membership_;
  ReliableSender* const sender_;
  // By MemberPosition::id, until that machine has taken the rank.
  std::map<uint64_t, Offer> offers_;
};

}  // namespace weightmesh::collective
