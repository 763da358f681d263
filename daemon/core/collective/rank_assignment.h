// RankAssignment: who begins a world, who gets which member, and who is refused; core thread.
//
// The machine that wishes for node rank 0 begins a world when enough machines wait and none trains.
// From then on the lowest present member gives away the free ones. A restartable loop gives away
// none, so its *candidates*, the machines without a member, wait for the next world.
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
  // Why this candidate gets no member.
  std::optional<Answer> Refusal(absl::Time now) const;
  // What this candidate waits for beside a restartable loop. Empty if there is nothing new to say.
  std::string TakeNotice(absl::Time now);
  // Whether other machines train in a restartable loop, and none in a closed one.
  bool IsRestartable() const;
  // Whether other machines are past the world's first gather, and have not begun to train.
  bool IsLoading() const;
  // Answer::may_restart.
  bool MayRestart() const;
  // Whether a machine trains in a loop that no late one can enter.
  bool IsClosed() const;
  // The machines that wait for a member or have one, with this one.
  size_t Count() const;

  // What a late machine needs to know.
  std::string join_info;

 private:
  struct Offer {
    uint32_t node_rank = 0;
    uint64_t epoch = 0;  // of the machine that has got it
  };

  // What a restart would make of the present machines, including this one.
  struct NextWorld {
    uint64_t missing = 0;  // members for which there is no machine
    bool is_rank_0_held = false;
    const MemberStatus* first = nullptr;  // the candidate with the best claim to node rank 0
    uint64_t saved_step = 0;              // the highest of the holders
  };

  // Counts only the machines that fit `host`.
  NextWorld PlanNextWorld(const MemberPosition& host) const;
  // The machine whose sizes the next world has; null if none is known.
  const MemberPosition* FindHost() const;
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
  std::map<uint64_t, Offer>
      offers_;  // by MemberPosition::id, until that machine says that it has the member

  // Of a candidate.
  const absl::Time entered_at_;
  absl::Time rank_free_at_ = entered_at_;  // when a member was last free for it
  absl::Time rank_0_held_at_ = absl::InfinitePast();
  absl::Time awaits_restart_since_ = entered_at_;
  bool has_reported_wait_ = false;
  bool has_reported_checkpoint_ = false;
};

Answer ClosedWorld();

}  // namespace weightmesh::collective
