// RankAssignment: gives the machines of a `weightmesh run --ddp` job their node ranks, as
// torchrun's rendezvous does, but without a coordinator. It also decides who is refused, and when
// all machines may restart. Each machine runs one, on the statuses that the others send it. Core
// thread.
//
// A machine without a rank is a *candidate*, and one with a rank is a *holder*. The machine that
// asks for rank 0 starts a *world* (one generation of the job) once enough machines wait and none
// trains. From then on, the present holder with the lowest rank *grants* the free ranks. What
// happens to a late candidate depends on the script's training loop:
//
// - A joinable loop grants it a rank.
// - A restartable loop makes it wait until all machines restart from a checkpoint, as a new world.
// - A plain loop refuses it.
//
// Invariant: a machine takes a rank only once, and that is below the number of machines.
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

  // Accepts a rank that `from` has granted, unless this machine has one or does not fit.
  void Take(const RemoteMember& from, const Grant& grant);
  // Starts a world or grants ranks, if that is up to this machine now. Call it after every change.
  void Advance(absl::Time now);
  // The answer that refuses this candidate, or nothing if it should keep waiting.
  std::optional<Answer> Refusal(absl::Time now) const;
  // Tells the user what this candidate waits for. Empty if there is nothing new to say.
  std::string TakeNotice(absl::Time now);
  // Whether other machines train in a restartable loop, and none in a plain one.
  bool IsRestartable() const;
  // Whether other machines have passed init_process_group, and have not begun to train.
  bool IsLoading() const;
  // Whether the loop is restartable, and a full new world could begin if all present machines
  // entered again.
  bool MayRestart() const;
  // Whether another machine trains in a plain loop, which no late machine can enter.
  bool HasPlainLoop() const;
  // The present machines with or without a rank, including this one.
  size_t Count() const;

  // Opaque data from the script's side, which goes to a late machine with its rank.
  std::string join_info;

 private:
  // A rank that this machine has granted, and that the candidate has not taken yet.
  struct Offer {
    uint32_t node_rank = 0;
    // The candidate's RemoteMember::epoch at the last send. If that changes, it is sent again.
    uint64_t epoch = 0;
  };

  // What a restart would make of the present machines, including this one.
  struct NextWorld {
    uint64_t missing = 0;  // ranks for which there is no machine
    bool is_rank_0_held = false;
    const MemberStatus* new_rank_0 = nullptr;  // the candidate with the best claim to rank 0
    uint64_t saved_step = 0;                   // the newest checkpoint of any holder
  };

  // Counts only the machines whose --nnodes and --nproc-per-node match those of `host`.
  NextWorld PlanNextWorld(const MemberPosition& host) const;
  // The machine whose --nnodes and --nproc-per-node the next world takes; null if none is known.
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

  // These matter only while this machine is a candidate.
  const absl::Time entered_at_;
  absl::Time rank_free_at_ = entered_at_;  // when a rank was last free for it
  absl::Time rank_0_held_at_ = absl::InfinitePast();
  absl::Time awaits_restart_since_ = entered_at_;
  bool has_reported_wait_ = false;
  bool has_reported_checkpoint_ = false;
};

// The refusal for a machine that comes after the others have begun a plain loop.
Answer TooLateToJoin();

}  // namespace weightmesh::collective
