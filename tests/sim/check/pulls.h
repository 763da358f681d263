// PullsEndOnce: checks that each pull ends once, and that each round is delivered once. At the end
// each pull must have exactly one outcome, which is the one that the trainer got.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>

#include "daemon/core/messages/statistics.h"
#include "tests/sim/world/ledger.h"
#include "tests/sim/world/observer.h"

namespace weightmesh::sim {

class PullsEndOnce final : public Observer {
 public:
  // `ledger` must outlive the check.
  explicit PullsEndOnce(Ledger* ledger) : ledger_(ledger) {}

  void OnStep(absl::Time now, uint32_t node, const Event& event,
              absl::Span<const Action> actions) override;
  void OnNode(absl::Time now, uint32_t node, ProcessChange change) override;

 private:
  void Start(uint32_t node, const StartPull& action);
  void Deliver(uint32_t node, const weightmesh::Deliver& action);
  void Free(uint32_t node, AttachId attach);

  Ledger* const ledger_;
  std::map<std::pair<uint32_t, RequestId>, AttachId> open_;
  std::map<uint32_t, RequestId> newest_;                      // by node
  std::map<std::pair<uint32_t, AttachId>, Round> delivered_;  // the newest round of each attach
  std::set<std::pair<uint32_t, AttachId>> pulls_again_;  // these have asked for the round again
};

// Compares the counts of the core with those of a trainer that has ended. Returns an empty string,
// or the difference. `left`: whether the trainer left the run before its end.
std::string CheckOutcomes(const ReplicaStatistics& counted, const OutcomeCounts& seen, bool left);

}  // namespace weightmesh::sim
