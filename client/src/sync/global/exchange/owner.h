// Owner: collects the replicas' updates of the segments that this replica owns, decides when to
// combine them, and broadcasts the result. It has no clock or I/O. The arithmetic is packaged as a
// Reduction (outer_step.h), which another thread computes between BeginReduction and
// FinishReduction.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. One such cycle is an *exchange*.
//
// Machines behind one slow uplink form a *site*. In each site but the owner's, one replica is the
// segment's *delegate*. This class plays that role, too: it averages its site's updates into one
// *sum* for the owner, and forwards the owner's step to its site. So a segment crosses each uplink
// once in each direction.
//
// Invariants:
// - A segment has at most one Reduction under way, from BeginReduction until FinishReduction.
// - BeginReduction never takes an update that is *settled*, which means that an earlier step has
//   included or dropped it. The segment's Record lists those.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "client/src/sync/global/exchange/pending_updates.h"
#include "client/src/sync/global/exchange/step_broadcaster.h"
#include "client/src/sync/global/optimizer/outer_step.h"
#include "client/src/sync/global/state/context.h"
#include "client/src/sync/global/state/round_robin.h"

namespace weightmesh::client::global {

class Owner {
 public:
  // `context` must outlive this.
  explicit Owner(Context* context) : context_(*context) {}

  // Keeps an update for the next exchange. Returns false if the record has already settled it. It
  // also takes updates of segments with another owner, because the sender may learn of a change of
  // owners first.
  bool AddUpdate(PeerId from, const UpdateMessage& update);
  // Whether that update is waiting here, so that its sender need not repeat it.
  bool HasUpdate(uint32_t segment, const UpdateId& id) const;
  // Drops the updates and sums that the segment's new version has settled.
  void OnVersionChanged(uint32_t segment);
  // Call it when the segment's owner or delegate has changed. `before` is the previous owner.
  void Reassigned(uint32_t segment, PeerId before);
  // Drops all state of a peer that has left.
  void Forget(PeerId peer);
  // The peer has been sent all past steps of the segment, so it gets the future ones, too.
  void Subscribe(PeerId peer, uint32_t segment);
  // The peer gets no more steps until it asks, because they would only clog its link.
  void Unsubscribe(PeerId peer) { broadcaster_.Unsubscribe(peer); }
  // Call it periodically. It resends sums, and makes waiting segments candidates again.
  void Tick();

  // Returns a segment whose exchange may be complete.
  std::optional<uint32_t> TakeCandidate();
  bool has_candidates() const { return !candidates_.empty(); }
  // Returns the work for the segment's exchange if that is complete. FinishReduction must then
  // follow.
  std::optional<Reduction> BeginReduction(uint32_t segment);
  // Returns true if the result is a step to apply. A sum is sent to the owner instead, and a result
  // is discarded if the segment's version or owner has changed meanwhile.
  bool FinishReduction(Reduction* reduction);
  // Sends the step to the replicas that this one serves. Call it after the model has the step, and
  // before OnVersionChanged.
  void SendStep(const StepMessage& step);

 private:
  // A consensus is an exact average of all replicas' weights. Its sum is kept apart from that of
  // ordinary training, because both may be on their way at once.
  enum class SumKind : uint8_t { kTraining, kConsensus };
  // A delegate's sum, which is resent with a growing pause until a step settles it.
  struct Sum {
    UpdateMessage message;
    double repeat_at = 0;
    double pause = 0;
  };
  // The state of one segment.
  struct Exchange {
    Exchange(Context* context, const StepBroadcaster& broadcaster)
        : pending(context), subscribers(broadcaster.NewSubscribers()) {}

    PendingUpdates pending;
    OuterState state;       // the outer optimizer's momentum and error feedback
    uint64_t reset_at = 0;  // the last rollback (Record::LastReset) that `state` takes into account
    uint64_t stepped_to = 0;  // the Version::id after this owner's last step
    std::map<SumKind, Sum> sums;
    StepBroadcaster::Subscribers subscribers;
    double first_step_at = 0;  // a new owner makes no step before this time
    bool is_reducing = false;
  };

  Exchange& ExchangeOf(uint32_t segment) {
    return exchanges_.try_emplace(segment, &context_, broadcaster_).first->second;
  }
  std::vector<PeerId> SendersOf(const Peer& from, const UpdateMessage& update) const;
  PendingUpdates::Choice Choose(uint32_t segment);
  void SendSum(Sum* sum);

  Context& context_;
  std::map<uint32_t, Exchange> exchanges_;
  std::set<uint32_t> candidates_;  // segments for which BeginReduction is worth trying
  std::set<uint32_t> waiting_;     // segments that may hold updates or sums
  RoundRobin round_robin_;
  StepBroadcaster broadcaster_{&context_};
};

}  // namespace weightmesh::client::global
