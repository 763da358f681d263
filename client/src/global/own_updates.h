// OwnUpdates: tracks each update of this replica until a step of the global model has included or
// dropped it, which *settles* it. Until then the update is *open*, and is resent when the owner
// changes or has lost it. It also measures how often updates are late. It has no clock or I/O.
//
// Invariant: a segment has at most one open update.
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

  // Sets the update's tag and version, and sends it. REQUIRES: the segment has no open update, and
  // x has received all its steps.
  void Submit(UpdateMessage update);
  // The segment's open update, or null.
  const UpdateMessage* Find(uint32_t segment) const;
  // Sends the open update, if any, to the current owner or delegate.
  void Send(uint32_t segment);
  // Call one of these when the segment has received a step or a copy. `merges` is as in
  // GlobalModel::TakeCopy.
  void FollowStep(const StepMessage& step);
  void FollowCopy(uint32_t segment, bool merges);
  // Call it when x has been overwritten, and so no longer contains the open updates.
  void Detach();
  // Shortens the timeouts of the open updates, because a consensus cannot wait as long as a slow
  // replica would.
  void EnterConsensus();
  // The open updates of a consensus become ordinary ones.
  void LeaveConsensus();
  // Returns some segments whose step is overdue. Each is returned again after a growing pause.
  std::vector<uint32_t> TakeOverdue();

  // The share of recent updates that have missed their exchange.
  double lateness() const { return lateness_; }
  void CountAllAsLate() { lateness_ = 1; }

 private:
  struct Open {
    UpdateMessage update;
    double since = 0;  // when it was submitted
    double overdue_at = 0;
    bool is_late = false;
    bool is_in_weights = true;
  };

  // Counts this replica's updates of one segment. Invariant: merged <= dropped <= made.
  struct Account {
    uint32_t made = 0;
    uint32_t dropped = 0;
    uint32_t merged = 0;  // dropped ones that x still contains, so that the next update merges them
  };

  // Closes the open update if the record has settled it, and counts the dropped ones anew.
  void Settle(uint32_t segment);
  // Adds one sample to lateness_.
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
  // The number of samples in lateness_. It starts as if some updates had been on time, so that the
  // first late one does not make the replica slow.
  uint32_t judged_ = std::max(3U, context_.model.layout().count() / 64);
};

}  // namespace weightmesh::client::global
