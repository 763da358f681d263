// RankAssignment: gives the machines of a --ddp job their node ranks, without a coordinator. It
// also decides who is refused, and when all machines may restart. Core thread.
//
// The machine that asks for rank 0 starts a world once enough machines wait and none trains. From
// then on, the present member with the lowest rank hands out the free ranks. A machine without a
// rank is a *candidate*, and one with a rank is a *holder*. A restartable loop hands out no ranks,
// so its candidates wait for the next world.
//
// Invariant: a member takes a rank only once, and that is below the number of machines.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

class RankAssignment {
 public:
  // The pointers must outlive this.
  RankAssignment(MemberStatus* own, RemoteMembers* membership, ReliableSender* sender,
                 absl::Time now)
      : own_(*own), membership_(*membership), sender_(sender), entered_at_(now) {}

  void Take(const RemoteMember& from, const Grant& grant);
  void Advance(absl::Time now);
  // The answer that refuses this candidate, or nothing if it should keep waiting.
  std::optional<Answer> Refusal(absl::Time now) const;
  // Tells the user what this candidate waits for. Empty if there is nothing new to say.
  std::string TakeNotice(absl::Time now);
  // Whether other machines train in a restartable loop, and none in a plain one.
  bool IsRestartable() const;
  // Whether other machines are past the world's first gather, and have not begun to train.
  bool IsLoading() const;
  // The value of Answer::may_restart.
  bool MayRestart() const;
  // Whether another machine trains in a plain loop, which no late machine can enter.
  bool IsClosed() const;
  // The present machines with or without a rank, including this one.
  size_t Count() const;

  // The agent's opaque data for a machine that joins late.
  std::string join_info;

 private:
  struct Offer {
    uint32_t node_rank = 0;
    uint64_t epoch = 0;  // the RemoteMember::epoch in which it was sent
  };

  // What a restart would make of the present machines, including this one.
  struct NextWorld {
    uint64_t missing = 0;  // ranks for which there is no machine
    bool is_rank_0_held = false;
    const MemberStatus* first = nullptr;  // the candidate with the best claim to rank 0
    uint64_t saved_step = 0;              // the newest checkpoint of any holder
  };

  // Counts only the machines that fit `host`.
  NextWorld PlanNextWorld(const MemberPosition& host) const;
  // The machine whose sizes the next world has; null if none is known.
  const MemberPosition* FindHost() const;
  // Offers to take rank 0 if its machine is lost, and this candidate has the best claim.
  void Volunteer(absl::Time now);
  bool HasLoop(Loop loop) const;
  std::optional<Answer> WhyNoRankIsFree() const;
  std::vector<const RemoteMember*> Candidates() const;
  std::vector<const RemoteMember*> Holders() const;
  void TakeRank(const MemberPosition& host, const Grant& grant);
  void AssignRanks(std::vector<const RemoteMember*> candidates);

  MemberStatus& own_;
  RemoteMembers& membership_;
  ReliableSender* const sender_;
  // By MemberPosition::id, until that machine has taken the rank.
  std::map<uint64_t, Offer> offers_;

  // Of a candidate.
  const absl::Time entered_at_;
  absl::Time rank_free_at_ = entered_at_;  // when a rank was last free for it
  absl::Time rank_0_held_at_ = absl::InfinitePast();
  absl::Time awaits_restart_since_ = entered_at_;
  bool has_reported_wait_ = false;
  bool has_reported_checkpoint_ = false;
};

// The refusal for a machine that comes after the others have begun a plain loop.
Answer ClosedWorld();

}  // namespace weightmesh::collective
