// StalenessTracker: decides whether a local replica's weights still contain the training of its
// run, so that stale weights are neither averaged in nor saved as the run's model. Weights become
// stale, for example, when a replica waits in a *consensus* (an exact average of the replicas'
// weights) while the others train on. Each local replica has one tracker. Used only on the event
// loop's thread.
//
// The weights are *outdated* if the replica waits in a consensus, and others have trained far
// beyond it, unless most of the run waits with it. "Far" is StandstillWatch's limit, at least 16
// steps. Outdated weights enter no mean and go to no replica that joins. The state ends with a
// consensus that succeeds, with a join, or when no replica has newer weights any more.
//
// The replica is *apart* from its run, so that its model is not the run's, in these cases:
//
// - Its weights are outdated.
// - Its daemon reaches only a minority of the run (core/run/quorum.h).
// - It trains on while the run waits in a consensus (HeadStart), or after the run's end (Overrun).
// - It has missed the training or the last consensus of replicas that are now gone. That ends when
//   the remaining replicas have trained further than those had.
#pragma once

#include <cstdint>
#include <optional>

#include "daemon/core/consensus/consensus_decision.h"
#include "daemon/core/consensus/head_start.h"
#include "daemon/core/consensus/overrun.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/run/standstill_watch.h"

namespace weightmesh {

// Returns the highest step of `run` if weights of `step` are far behind it, or predate its last
// consensus. Otherwise returns 0.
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

  // The replica joins, and takes the run's weights. `returns`: it has been in the run before.
  void Join(bool returns);
  // It has trained and published its new step. `stop`: the step at which its loop ends; 0: unknown.
  void Trained(uint64_t stop);
  // The trainer begins a consensus. `step` is 0 if it counts no steps.
  void BeginConsensus(uint64_t step, bool is_outdated);
  // The step from which this replica's weights are too old to enter a mean. `is_within_loop`: the
  // trainer calls the consensus before the end of its loop.
  uint64_t OutdatedAt(bool is_within_loop = false) const;
  // The replica begins to average with others, and the mean will count as `step`.
  void Averages(uint64_t step);
  // A consensus has given the replica the common weights, and ended in round `last`. Without a
  // `decision` all replicas took part.
  void Agreed(Round last, const std::optional<ConsensusDecision>& decision);
  // Nobody has come to its consensus.
  void StayedAlone();
  // Replicas that are gone have reached `step` without this one.
  void NoteMissedStep(uint64_t step) { missed_step_ = step; }
  // Updates the verdicts from the others' steps. `waits`: this replica waits in a consensus for
  // others that have not called it.
  void Update(bool waits);

  bool is_outdated() const { return own().is_outdated; }
  // How much of the run shares this replica's model. Zero holders: it lacks the run's training.
  Census census() const;
  bool is_apart() const;
  // Whether more replicas have stayed near its step than have trained far beyond it.
  bool HaveMostStayed() const;
  HeadStart& head_start() { return head_start_; }
  // Another replica that waits in a consensus with outdated weights; null if there is none.
  const ReplicaInfo* FindWaiter() const;

 private:
  ReplicaInfo& own() const { return run_->Find(replica_)->info; }
  void UpdateOutdated(bool waits, bool is_behind, uint64_t highest_present_step);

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
