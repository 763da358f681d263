// RankAssignment: gives the machines of a `weightmesh run --ddp` job their node ranks, as
// torchrun's rendezvous does, but without a coordinator. It also decides who is refused. Each
// machine runs one, on the statuses that the others send it. It runs on the daemon's core thread.
//
// A machine without a rank is a *candidate*, and one with a rank is a *holder*. The machine with
// the best claim to rank 0 starts a *world* (one generation of the job) once enough machines wait
// and none trains. From then on, the present holder with the lowest rank *grants* the free ranks.
// What happens to a late candidate depends on the script's training loop:
//
// - A joinable loop grants it a rank.
// - A restartable loop makes it wait until all machines restart from a checkpoint, as a new world.
// - A plain loop has no place for it.
//
// Invariant: a machine takes a rank only once, and that is below the number of machines.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/collective/rank_granter.h"
#include "daemon/core/collective/remote_members.h"
#include "daemon/core/collective/restart_plan.h"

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
  // Whether another machine keeps going in a plain loop, which no late machine can enter.
  bool HasPlainLoop() const;
  // The present machines with or without a rank, including this one.
  size_t Count() const;

  // Opaque data from the script's side, which goes to a late machine with its rank.
  std::string join_info;

 private:
  // The refusal if all ranks are held, or the one that this machine asks for. Otherwise nothing.
  std::optional<Answer> WhyNoRankIsFree() const;
  std::vector<const RemoteMember*> Candidates() const;
  // Keeps a candidate's clocks, and starts a world if that is up to it now.
  void AdvanceCandidate(absl::Time now);
  bool MayStartWorld(const NextWorld& next, absl::Time now) const;
  // Makes this machine a holder in the world of `host`, and tells the others.
  void TakeRank(const MemberPosition& host, const Grant& grant);

  MemberStatus& own_;
  RemoteMembers& membership_;
  ReliableSender* const sender_;
  RankGranter granter_{&own_, &membership_, sender_};

  // These matter only while this machine is a candidate.
  const absl::Time entered_at_;
  absl::Time rank_free_at_ = entered_at_;          // when a rank was last free for it
  absl::Time awaits_restart_since_ = entered_at_;  // delays TakeNotice
  size_t last_present_ = 0;                        // the machines that could form the next world
  absl::Time last_change_at_ = entered_at_;        // of that number, or when a holder was last seen
  bool has_reported_full_ = false;
  bool has_reported_wait_ = false;
  bool has_reported_checkpoint_ = false;  // that no machine has the checkpoint
};

// The refusal for a machine that comes after the others have begun a plain loop.
Answer TooLateToJoin();
// Makes the agent start its script again, and enter as a new machine.
Answer JoinAgain(std::string cause);

}  // namespace weightmesh::collective
