// OwnUpdates: tracks each update of this replica from when it is sent until an outer step includes
// or drops it, which *settles* it. Until then the update is *open*, and is resent when the owner
// changes or has lost it. The class also measures how often updates are late, by which the replica
// finds out that its link is slow. It has no clock or I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - An *exchange* is one cycle of a segment: the updates go in, and one outer step comes out.
// - A *copy* is a message with all values of a segment, either exact or *quantized* to 8 bits.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
//
// Invariant: a segment has at most one open update.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "client/src/sync/global/exchange/owner.h"
#include "client/src/sync/global/state/context.h"
#include "client/src/sync/global/state/round_robin.h"

namespace weightmesh::client::global {

class OwnUpdates {
 public:
  // Both must outlive this. `seed` is random.
  OwnUpdates(Context* context, Owner* owner, uint64_t seed)
      : context_(*context),
        owner_(*owner),
        sender_(static_cast<uint32_t>(seed)),
        accounts_(context->model.layout().count()) {}

  // Gives the update its sequence number and version, and sends it. REQUIRES: the segment has no
  // open update, and the trainer's weights have received all its outer steps.
  void Submit(UpdateMessage update);
  // The segment's open update, or null.
  const UpdateMessage* Find(uint32_t segment) const;
  // Sends the open update, if any, to the current owner, or to the replica that collects the
  // updates of this site for the owner.
  void Send(uint32_t segment);
  // Call one of these when the segment has received an outer step or a copy. `merges` says that the
  // copy is of another branch, and that this replica's next update will be a merge.
  void FollowStep(const StepMessage& step);
  void FollowCopy(uint32_t segment, bool merges);
  // Call it when the trainer's weights have been overwritten, and so no longer contain the open
  // updates.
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
    double since = 0;           // when it was submitted
    double overdue_at = 0;      // when TakeOverdue returns it next
    bool is_late = false;       // an outer step has come without it
    bool is_in_weights = true;  // false after Detach
  };

  // Counts this replica's updates of one segment. Invariant: merged <= dropped <= made.
  struct Account {
    uint32_t made = 0;
    uint32_t dropped = 0;
    uint32_t merged = 0;  // dropped ones that are still in the weights, for the next merge
  };

  // Closes the open update if the segment's Record has settled it, and recounts the dropped ones.
  void Settle(uint32_t segment);
  void AddLatenessSample(bool is_late);
  // Whether the step has taken longer than a whole exchange to arrive. REQUIRES: it has tags.
  bool IsDelayed(const StepMessage& step) const;

  Context& context_;
  Owner& owner_;
  const uint32_t sender_;          // the random id that this replica's updates carry
  std::vector<Account> accounts_;  // by segment
  std::map<uint32_t, Open> open_;
  RoundRobin round_robin_;
  double lateness_ = 0;
  // The number of samples in lateness_. It starts as if some updates had been on time, so that the
  // first late one does not make the replica slow.
  uint32_t lateness_samples_ = std::max(3U, context_.model.layout().count() / 64);
};

}  // namespace weightmesh::client::global
