// Owner: reduces the updates that come to this replica, and sends each step on. Pure.
//
// In every other site one replica is the owner's *delegate* for the segment. It reduces its site's
// updates to one *sum* for the owner, and passes the step to its site. So a segment crosses an
// uplink once in each direction.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/global/outer_step.h"
#include "client/src/global/pending_updates.h"
#include "client/src/global/round_robin.h"

namespace weightmesh::client::global {

class Owner {
 public:
  // `context` must outlive this.
  explicit Owner(Context* context) : context_(*context) {}

  // Also for a segment of another owner: the sender may know of a change first. Returns false
  // if the record has settled the update.
  bool Hold(PeerId from, const UpdateMessage& update);
  bool Holds(uint32_t segment, const UpdateId& id) const;
  // The segment has another version.
  void OnVersionChanged(uint32_t segment);
  // `before`: the earlier owner of a segment that has another owner or delegate now.
  void Reassigned(uint32_t segment, PeerId before);
  void Forget(PeerId peer);
  // That replica has all steps of the segment, or will have them.
  void Served(PeerId peer, uint32_t segment);
  // That replica gets no steps until it asks, because they would only clog its link.
  void StopServing(PeerId peer);
  void Tick();

  // A segment whose exchange may be complete.
  std::optional<uint32_t> TakeCandidate();
  bool has_candidates() const { return !candidates_.empty(); }
  // Nothing if it is not. Finish must follow.
  std::optional<Reduction> Close(uint32_t segment);
  // Returns whether it is a step for the model: no sum, and not overtaken meanwhile.
  bool Finish(Reduction* reduction);
  // To those that get it from this replica. Call it when the model has the step, before
  // OnVersionChanged.
  void SendStep(const StepMessage& step);

 private:
  // Until a step has it.
  struct Sum {
    UpdateMessage message;
    double repeat_at = 0;
    double pause = 0;
  };
  struct Exchange {
    Exchange(Context* context, uint64_t epoch) : pending(context), began_in(epoch) {}

    PendingUpdates pending;
    OuterState state;
    uint64_t reset_at = 0;     // the last one that `state` has followed
    std::map<bool, Sum> sums;  // by whether it is of a consensus
    // The epoch in which a replica has got all steps; 0: it has not. If it is missing, that is
    // `began_in`, unless it joins, is silent or is slow.
    std::map<PeerId, uint64_t> follows;
    uint64_t began_in;
    double opens_at = 0;
    bool is_reducing = false;
  };

  Exchange& ExchangeOf(uint32_t segment) {
    return exchanges_.try_emplace(segment, &context_, epoch_).first->second;
  }
  std::vector<PeerId> SendersOf(const Peer& from, const UpdateMessage& update) const;
  bool IsTooStale(const UpdateMessage& update) const;
  PendingUpdates::Choice Choose(uint32_t segment);
  // Without the code and the tags.
  UpdateMessage ResultOf(uint32_t segment, const PendingUpdates::Choice& chosen) const;
  void SendSum(Sum* sum);

  Context& context_;
  std::map<uint32_t, Exchange> exchanges_;
  std::set<uint32_t> candidates_;
  std::set<uint32_t> waiting_;  // segments that may hold updates or sums
  RoundRobin round_robin_;
  // Each StopServing ends an *epoch*. The replica follows only what it has got in a later one.
  uint64_t epoch_ = 1;
  std::map<PeerId, uint64_t> stopped_in_;
};

}  // namespace weightmesh::client::global
