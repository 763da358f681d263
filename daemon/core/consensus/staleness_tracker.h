// StalenessTracker: decides whether a local replica's weights still contain the training of its
// run, so that stale weights are neither averaged in nor saved as the run's model. Core thread.
//
// The weights are *outdated* if the replica waits in a consensus, and others have trained on for as
// long as a standstill lasts (core/run/standstill_watch.h), unless most have stayed with it.
// Outdated weights enter no mean and go to no joiner. The state ends with a consensus that
// succeeds, with a join, or when no replica has newer weights any more.
//
// The replica is *apart* from its run while its weights are outdated, while its node reaches a
// minority (core/run/quorum.h), while it trains ahead (core/consensus/head_start.h), and if it has
// missed the training or the last consensus of replicas that are gone. That last cause ends when
// the remaining replicas have trained further than those had, unless the replica only
// finishes a loop that is late (core/consensus/overrun.h).
#pragma once

#include <cstdint>
#include <optional>

#include "daemon/core/consensus/head_start.h"
#include "daemon/core/consensus/overrun.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/consensus_decision.h"
#include "daemon/core/run/run.h"
#include "daemon/core/run/standstill_watch.h"

namespace weightmesh {

// The highest step of `run`, if weights of `step` lack its training or its last consensus; else 0.
uint64_t FindMissedStep(const Run& run, uint64_t step);

class StalenessTracker {
 public:
  // The pointers must outlive this. All methods require that `replica` is a member of the run.
  StalenessTracker(ReplicaId replica, Run* run, StepContext* context, StandstillWatch* standstill)
      : replica_(replica),
        run_(run),
        context_(context),
        standstill_(standstill),
        head_start_(replica, run, context),
        overrun_(replica, run) {}

  // These two are as in HeadStart.
  void Join(bool returns);
  void Trained(uint64_t stop);
  // The trainer begins a consensus. `step` is 0 if its library is too old to report it.
  void BeginConsensus(uint64_t step, bool is_outdated);
  // ConsensusCall::outdated_at. `is_within_loop`: the trainer calls before its stop.
  uint64_t OutdatedAt(bool is_within_loop = false) const;
  // The replica follows a tree whose mean has `step`.
  void Averages(uint64_t step);
  // A consensus has given the replica the common weights. Without a `decision` it was one of all.
  void Agreed(Round last, const std::optional<ConsensusDecision>& decision);
  // Nobody has come to its consensus.
  void StayedAlone();
  void NoteMissedStep(uint64_t step) { missed_step_ = step; }
  // Looks at the steps of the others. `waits`: for replicas that have not begun the consensus.
  void Update(bool waits);

  bool is_outdated() const { return own().is_outdated; }
  Census census() const;
  bool is_apart() const;
  // Whether more replicas have stayed near its step than have trained far beyond it.
  bool HaveMostStayed() const;
  HeadStart& head_start() { return head_start_; }
  // Another replica that waits in a consensus with outdated weights; null if there is none.
  const ReplicaInfo* FindWaiter() const;

 private:
  ReplicaInfo& own() const { return run_->Find(replica_)->info; }

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  StandstillWatch* const standstill_;
  HeadStart head_start_;
  Overrun overrun_;
  bool knows_step_ = false;   // of the present consensus
  uint64_t missed_step_ = 0;  // that replicas which are gone have reached without this one; 0: none
};

}  // namespace weightmesh
