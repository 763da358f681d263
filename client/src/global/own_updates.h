// OwnUpdates: the updates of this replica, from their submission until the segment's record has
// settled them. Each segment has at most one. Pure.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/global/owner.h"
#include "client/src/global/round_robin.h"

namespace weightmesh::client::global {

class OwnUpdates {
 public:
  // Both must outlive this. `seed` is random.
  OwnUpdates(Context* context, Owner* owner, uint64_t seed)
      : context_(*context),
        owner_(*owner),
        sender_(static_cast<uint32_t>(seed)),
        accounts_(context->model.layout().count()) {}

  // Sets tag and version. REQUIRES: the segment has no open update, and no Change.
  void Submit(UpdateMessage update);
  // Null if there is none.
  const UpdateMessage* Find(uint32_t segment) const;
  // To the present owner or delegate, if there is such an update.
  void Send(uint32_t segment);
  // Call one of these when the segment has got a step or a copy. `merges`: as in TakeCopy.
  void FollowStep(const StepMessage& step);
  void FollowCopy(uint32_t segment, bool merges);
  // x has been replaced, and no longer holds the open updates.
  void Detach();
  // A consensus has less timeout than a slow replica, so the open updates are overdue sooner.
  void EnterConsensus();
  // The open updates of a consensus become ordinary ones.
  void LeaveConsensus();
  // Some segments whose step is overdue. Each comes ever more rarely.
  std::vector<uint32_t> TakeOverdue();

  // The share of recent updates that have missed their exchange.
  double lateness() const { return lateness_; }
  void CountAllAsLate() { lateness_ = 1; }

 private:
  struct Open {
    UpdateMessage update;
    double since = 0;
    double overdue_at = 0;
    bool is_late = false;
    bool is_in_weights = true;
  };

  // Counters of updates.
  struct Account {
    uint32_t made = 0;
    uint32_t dropped = 0;
    uint32_t merged = 0;  // of those: x still holds them, for the next update
  };

  // Closes the open update if the record has settled it, and counts the dropped ones anew.
  void Settle(uint32_t segment);
  void Judge(bool is_late);
  // Whether the step has taken longer than a whole exchange to arrive. REQUIRES: it has tags.
  bool HasQueued(const StepMessage& step) const;

  Context& context_;
  Owner& owner_;
  const uint32_t sender_;
  std::vector<Account> accounts_;  // by segment
  std::map<uint32_t, Open> open_;
  RoundRobin round_robin_;
  double lateness_ = 0;
  // The updates in that mean. It begins with some punctual ones.
  uint32_t judged_ = std::max(3U, context_.model.layout().count() / 64);
};

}  // namespace weightmesh::client::global
