// GossipPlanner: chooses from which peers a local replica pulls each segment in a gossip round, and
// lets it sit out some exchanges if its link is slow. Core thread.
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

  // Sets the partners and alpha of a plan that has its round, kind and view.
  void ChoosePartners(uint32_t peers_max, RoundPlan* plan) const;
  // Call it when the view has changed.
  void LogSites(const RoundView& view);
  // Fits the replica's share to its machine's link. `round_bytes`: of a round with all peers.
  void FollowLink(const RoundPlan& plan, uint64_t round_bytes);

 private:
  const uint32_t own_;
  const size_t segments_;
  Run* const run_;
  StepContext* const context_;
  bool warned_too_slow_ = false;
};

}  // namespace weightmesh
