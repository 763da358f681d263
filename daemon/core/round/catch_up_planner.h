// CatchUpPlanner: chooses the replicas (*donors*) from which a replica that joins a running run
// copies the current weights and state. The weights are pulled segment by segment from many donors,
// so that none is slowed down. The state, such as the optimizer's, comes from one donor. Donors
// with the newest weights, and those in the joiner's own site (behind the same uplink), are
// preferred. Used only on the event loop's thread.
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/round/catch_up_progress.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"

namespace weightmesh {

class CatchUpPlanner {
 public:
  // `run` and `context` must outlive this. `own` is the joiner's number in the run's list of
  // members. Only weights of `lineage`, the id of their initial model, will do.
  CatchUpPlanner(uint32_t own, uint64_t lineage, Run* run, StepContext* context)
      : own_(own),
        replica_(run->MemberAt(own).info.replica_id),
        lineage_(lineage),
        run_(run),
        context_(context) {}

  // Plans one *pass*, an attempt to pull all segments: a donor for each. `round` numbers the pass.
  // `progress` says which segments the earlier passes have failed to bring.
  RoundPlan PlanPass(Round round, size_t segments, const CatchUpProgress& progress) const;
  // The low half of the id of the replica that sends the state; 0 if none has the weights. The
  // choice moves on every few seconds after `waits_since`, in case a donor does not answer.
  uint64_t ChooseDonor(AttachId attach, absl::Time waits_since) const;

 private:
  // Donors are named by their numbers in the run's list of members.
  std::vector<uint32_t> NewestOf(std::vector<uint32_t> donors) const;
  std::vector<uint32_t> DonorsAtOwnSite() const;

  const uint32_t own_;
  const ReplicaId replica_;
  const uint64_t lineage_;
  Run* const run_;
  StepContext* const context_;
};

}  // namespace weightmesh
