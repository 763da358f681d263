// PendingUpdates: the updates of one segment that wait to be averaged. It decides when they have
// waited long enough, and which of them go into the next outer step. It has no clock or I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// An update that misses one outer step enters the next. It enters only if no earlier step has
// included or dropped it, and no other chosen sum contains it. So it counts at most once, however
// the owners and delegates change.
//
// Terms:
// - A *site* is a group of machines behind one slow uplink. For each segment, one replica there is
//   the *delegate*, which sends the mean of the site's updates to the owner as one *sum*.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A *reset* is an update with weights that the script has loaded, as in a rollback.
#pragma once

#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "client/src/sync/global/state/context.h"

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
  // Removes the updates of a peer that has left.
  void Forget(PeerId from);
  // Removes the updates that an outer step has included or dropped, as the segment's Record shows.
  void Prune();

  bool empty() const { return held_.empty(); }
  bool HasFrom(PeerId from) const;
  // Whether it has that update by itself, and not only within a sum.
  bool Has(const UpdateId& id) const;

  // These return the updates to reduce now, or none if it is too early. A delegate passes
  // its `site`, and waits only for that site. If ChooseTraining stops waiting for a replica, it
  // marks that replica as absent, and it is not awaited again until its next update.
  Choice ChooseTraining(std::optional<uint64_t> site);
  Choice ChooseConsensus(std::optional<uint64_t> site) const;

 private:
  // A peer has one slot for each kind, in which a newer message replaces the older one.
  enum class Slot : uint8_t { kOwn, kSum, kConsensusSum };

  // The updates of the consensus with that key, or with 0 those of ordinary training. If two
  // contain the same replica's update, only one is returned.
  Choice Usable(uint64_t consensus, bool takes_sums) const;
  // By replica: when its update arrived.
  std::map<PeerId, double> Arrivals() const;
  // How long stragglers are awaited after the majority has arrived.
  double Grace() const;
  // Returns whether the wait for updates is over, and then marks the missing replicas as absent.
  bool TryToEndWait(std::optional<uint64_t> site);
  // Returns whether the outer step may lack the replicas that are missing, and then counts that.
  bool TryToPassOverMissing(std::optional<uint64_t> site);
  // Removes from `chosen` the resets that must wait. Returns whether it contained any reset.
  bool DelayResets(std::optional<uint64_t> site, Choice* chosen) const;
  // Likewise removes the other updates that set weights, if they must wait.
  void DelaySetWeights(Choice* chosen) const;

  Context& context_;
  std::map<std::pair<PeerId, Slot>, Held> held_;
  std::map<PeerId, uint32_t> missed_steps_;  // the last outer steps in a row that lack a replica
};

}  // namespace weightmesh::client::global
