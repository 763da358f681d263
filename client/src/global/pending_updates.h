// PendingUpdates: the updates of one segment that wait at its owner or at a site's delegate. It
// decides when the exchange has waited long enough, and which updates go into it. It has no clock
// or I/O.
//
// An update that misses an exchange enters the next one. It enters only if the segment's Record
// lacks it, and no other chosen sum contains it. So it counts at most once on each branch, however
// the owners and delegates change.
#pragma once

#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "client/src/global/context.h"

namespace weightmesh::client::global {

class PendingUpdates {
 public:
  struct Held {
    UpdateMessage update;
    std::vector<PeerId> senders;  // the replicas whose training is in it
    double since = 0;             // when it arrived
  };
  using Choice = std::vector<const Held*>;

  // `context` must outlive this.
  explicit PendingUpdates(Context* context) : context_(*context) {}

  void Add(PeerId from, Held held);
  void Forget(PeerId from);
  // Removes what the record has settled.
  void Prune();

  bool empty() const { return held_.empty(); }
  bool HasFrom(PeerId from) const;
  // Whether it has that update by itself, and not only within a sum.
  bool Has(const UpdateId& id) const;

  // These return the updates to reduce now, or none while the exchange must wait. A delegate passes
  // its `site`, and waits only for that site. If ChooseTraining stops waiting for a replica, it
  // marks that replica as absent.
  Choice ChooseTraining(std::optional<uint64_t> site);
  Choice ChooseConsensus(std::optional<uint64_t> site) const;

 private:
  // A peer has one slot for each kind, in which a newer message replaces the older one.
  enum class Slot : uint8_t { kOwn, kSum, kConsensusSum };

  // The updates of that consensus, or with 0 of the training, without any that overlap.
  Choice Usable(uint64_t consensus, bool takes_sums) const;
  // By replica: when its update arrived.
  std::map<PeerId, double> Arrivals() const;
  // How long stragglers are awaited after the majority has arrived.
  double Grace() const;
  bool HasWaitedEnough(std::optional<uint64_t> site);
  // Removes from `chosen` the resets that must wait. Returns whether it contained any reset.
  bool DelayResets(std::optional<uint64_t> site, Choice* chosen) const;

  Context& context_;
  std::map<std::pair<PeerId, Slot>, Held> held_;
};

}  // namespace weightmesh::client::global
