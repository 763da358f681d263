// StepBroadcaster: sends the outer steps of the shared model to the peers that can use them. A step
// changes one *segment* (slice) of the model, and applies only on top of the step before it. So a
// peer is *subscribed* to a segment only while it has been sent every step. A peer whose link
// cannot keep up is unsubscribed, and later asks for what it lacks. It has no clock or I/O.
//
// A model may have 100,000 segments, so Unsubscribe does not visit them. It advances a counter, the
// *epoch*, and the peer's subscriptions from earlier epochs no longer count.
#pragma once

#include <cstdint>
#include <map>

#include "client/src/sync/global/exchange/pending_updates.h"
#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

class StepBroadcaster {
 public:
  // The subscriptions to one segment, which the caller stores.
  struct Subscribers {
    // The epoch for a peer without an entry, unless it joins, does not reply or is slow.
    uint64_t first_epoch = 0;
    std::map<PeerId, uint64_t> since_epoch = {};  // 0: the peer has missed a step
  };

  // `context` must outlive this.
  explicit StepBroadcaster(Context* context) : context_(*context) {}

  // For a segment that this replica begins to serve.
  Subscribers NewSubscribers() const { return {.first_epoch = epoch_}; }
  // REQUIRES: the peer has been sent all past steps of the segment.
  void Subscribe(PeerId peer, Subscribers* subscribers) const {
    subscribers->since_epoch[peer] = epoch_;
  }
  // Ends all subscriptions of the peer, and withdraws the values that are still queued for it.
  void Unsubscribe(PeerId peer);
  // The peer has left.
  void Forget(PeerId peer) { unsubscribed_in_.erase(peer); }

  // Serves the peers that get the segment from this replica, and those with an update in `pending`.
  // REQUIRES: the model has the step.
  void Broadcast(const StepMessage& step, const PendingUpdates& pending, Subscribers* subscribers);

 private:
  Context& context_;
  uint64_t epoch_ = 1;
  std::map<PeerId, uint64_t> unsubscribed_in_;  // the epoch that the peer's last Unsubscribe ended
};

}  // namespace weightmesh::client::global
