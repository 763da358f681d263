// PendingUpdates: the updates of one segment that wait at this replica, and which of them go on
// now. Pure.
//
// An update that misses an exchange enters the next one. It enters only if the segment's record
// lacks it, and if no sum beside it has it. So on each branch it counts at most once, whoever the
// owners and delegates are.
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
    std::vector<PeerId> senders;  // whose updates are in it
    double since = 0;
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

  // Both are empty while it must wait. A delegate gives its `site`, and waits only for that.
  // Replicas for which the first has waited in vain become absent.
  Choice ChooseTraining(std::optional<uint64_t> site);
  Choice ChooseConsensus(std::optional<uint64_t> site) const;

 private:
  // A newer message replaces that of its sender and kind.
  enum class Slot : uint8_t { kOwn, kSum, kConsensusSum };

  // Those of one consensus, or with 0 of the training, that can enter one step together.
  Choice Usable(uint64_t consensus, bool takes_sums) const;
  std::map<PeerId, double> Arrivals() const;
  double Grace() const;
  bool HasWaitedEnough(std::optional<uint64_t> site);
  // Takes resets that must wait out of `chosen`. Returns whether it has held any reset.
  bool DelayResets(std::optional<uint64_t> site, Choice* chosen) const;

  Context& context_;
  std::map<std::pair<PeerId, Slot>, Held> held_;
};

}  // namespace weightmesh::client::global
