// GossipPlanner: plans the gossip rounds of one local replica. In each round the replica pulls
// every segment (slice of the model) from one or more peers, and mixes it into its own weights. The
// planner chooses those peers from the run's schedule. It also lets the replica sit out some
// exchanges if its link is slow. Used only on the event loop's thread.
#pragma once

#include <cstdint>

#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"

namespace weightmesh {

class GossipPlanner {
 public:
  // `run` and `context` must outlive this; `own` is the replica's number in the run's list of
  // members.
  GossipPlanner(uint32_t own, size_t segments, Run* run, StepContext* context)
      : own_(own), segments_(segments), run_(run), context_(context) {}

  // Fills in the peers for each segment and the mixing weight `alpha`. `plan` must already have its
  // round, kind and view (the list of the round's replicas). `peers_max`, if not 0, limits the
  // peers of each segment in a training round of a model that is exchanged in fragments.
  void ChoosePartners(uint32_t peers_max, RoundPlan* plan) const;
  // Logs whether the schedule takes sites (machines that share an uplink) into account. Call it
  // when the view has changed.
  void LogSites(const RoundView& view);
  // Adapts the replica's *share*, the fraction of the exchanges in which it takes part, to the
  // speed of its link. Call it in each round. `round_bytes`: of a round with all configured peers.
  void FollowLink(const RoundPlan& plan, uint64_t round_bytes);

 private:
  const uint32_t own_;
  const size_t segments_;
  Run* const run_;
  StepContext* const context_;
  bool warned_too_slow_ = false;
};

}  // namespace weightmesh
