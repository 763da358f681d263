// CatchUpPlanner: chooses the replicas (*donors*) from which a joining replica copies the run's
// current weights and state. Core thread.
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/round/catch_up_progress.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"

namespace weightmesh {

class CatchUpPlanner {
 public:
  // `run` and `context` must outlive this. The replica takes the weights of `lineage`.
  CatchUpPlanner(uint32_t own, uint64_t lineage, Run* run, StepContext* context)
      : own_(own),
        replica_(run->MemberAt(own).info.replica_id),
        lineage_(lineage),
        run_(run),
        context_(context) {}

  RoundPlan PlanPass(Round round, size_t segments, const CatchUpProgress& progress) const;
  // The low half of the id of the replica that sends the state; 0 if none has the weights.
  uint64_t ChooseDonor(AttachId attach, absl::Time waits_since) const;

 private:
  // Donors are numbers in the run's list of members.
  std::vector<uint32_t> NewestOf(std::vector<uint32_t> donors) const;
  std::vector<uint32_t> DonorsAtOwnSite() const;

  const uint32_t own_;
  const ReplicaId replica_;
  const uint64_t lineage_;
  Run* const run_;
  StepContext* const context_;
};

}  // namespace weightmesh
