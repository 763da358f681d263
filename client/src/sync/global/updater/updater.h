// Updater: the trainer's side of syncing. After each training step it applies the outer steps that
// have arrived to the trainer's weights, and encodes the updates that are due. The Protocol
// (global/protocol/protocol.h) carries them. It runs on the trainer's thread, has no clock and
// never waits. It survives a reconnection to the daemon.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *piece* is the part of one tensor that lies in one segment.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A *reset* is an update with weights that the script has loaded, as in a rollback.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
//
// Call order:
// 1. Found on a replica that starts the run, or TakeGlobal on one that joins it.
// 2. For each training step: NoteSet if the script has loaded weights, BeginStep, and Advance.
// 3. For a consensus: BeginConsensus, Advance until it has ended, and EndConsensus.
//
// The caller holds the Protocol's lock. `unlocked` is a function that runs its argument with that
// lock released, which the Updater uses for the arithmetic. If it is empty, the lock is kept.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/guards/jump_guard.h"
#include "client/src/sync/global/protocol/protocol.h"
#include "client/src/sync/global/updater/consensus_window.h"
#include "client/src/sync/global/updater/load_tracker.h"
#include "client/src/sync/global/updater/passes.h"
#include "client/src/sync/global/updater/schedule.h"
#include "client/src/sync/global/updater/sum_tree.h"
#include "client/src/sync/global/updater/sync_monitor.h"
#include "client/src/sync/global/updater/update_encoder.h"
#include "client/src/sync/global/updater/update_monitor.h"

namespace weightmesh::client::global {

// What one or more calls of Advance have done.
struct Progress {
  uint64_t parameters = 0;  // the parameters that were encoded, plus those that got a step
  bool has_news = false;    // the protocol's other threads have new work
  // Set if x was unusable, as after a NaN, and was replaced by g.
  Anomaly anomaly = Anomaly::kNone;
  // Set if the replica seems to have stopped learning from the others, which deserves a warning.
  SyncProblem problem = SyncProblem::kNone;
};

class Updater {
 public:
  // `access` has the *coder*, which does the arithmetic on the CPU or the GPU. It and `model` must
  // outlive this.
  Updater(GlobalModel* model, Access access);

  // Starts a new global model from the trainer's weights: g = x.
  Status Found(const Weights& weights, uint64_t step);
  // Overwrites the trainer's weights with the global model: x = g. REQUIRES: no update is waiting
  // for its outer step.
  Status TakeGlobal(const Weights& weights, uint64_t step, const Unlocked& unlocked = {});
  // The script has overwritten the tensors whose byte in `tensors` is not 0. Null means all.
  void NoteSet(const uint8_t* tensors = nullptr) { loads_.MarkLoaded(tensors); }
  // Whether x holds loaded weights, or the training of another branch, that no update has carried
  // yet.
  bool HasUnsentLoadOrMerge() const;

  // Call it once after each training step.
  void BeginStep(const StepInputs& inputs, Protocol& protocol);
  // `key` identifies the consensus. With `is_outdated` the replica takes the others' mean, and
  // contributes nothing.
  void BeginConsensus(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol);
  // Call Advance just before, without `unlocked`, so that x has all results.
  void EndConsensus(Protocol& protocol);
  // Applies the steps that have arrived, and submits the updates that are due. Call it after
  // BeginStep or BeginConsensus, and again whenever more messages have arrived.
  Status Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                 const Unlocked& unlocked = {});

  // Decides which segments are due, and whether the trainer should wait for the network.
  Schedule& schedule() { return schedule_; }
  // Returns an object that reads and writes x.
  Passes PassesOn(const Weights& weights, const Unlocked& unlocked = {}) {
    return {&model_, &access_, &weights, unlocked};
  }
  // An estimate of the sum of (x - g)².
  double Distance() const { return distances_.sum(); }

 private:
  // The state of one segment of x.
  struct SegmentState {
    // A Span is an amount of training: its steps, and the sum of their learning rates.
    // Version::training is a segment's logical clock, by which owners recognize stale updates.
    UpdateMonitor::Span trained = {};  // trained_ at its last update
    uint64_t began_at = 0;             // the segment's Version::training when its next update began
    bool has_reset = false;       // its last update was a reset, whose step x has not received yet
    uint32_t jumps_in_a_row = 0;  // how many updates in a row were implausibly large
    bool has_merge = false;       // x holds the training of a branch that has lost
  };
  using Draft = UpdateEncoder::Draft;

  void Restart(const Weights& weights, uint64_t step);
  // Resets the segment's state after x has become g.
  void ResetSegment(uint32_t segment);
  // The training since the segment's last update.
  UpdateMonitor::Span TrainingSinceUpdate(uint32_t segment) const;
  // Queues the outer steps and consensus results that x has not received yet.
  void QueueOuterSteps(Protocol& protocol, Passes* passes, Progress* progress);
  // Encodes, checks and submits the updates that are due.
  Status SendDueUpdates(Protocol& protocol, const Weights& weights, Passes* passes,
                        Progress* progress);
  // The segments that must send an update now, by the Schedule or for the consensus.
  std::vector<uint32_t> TakeDue(Protocol& protocol);
  // NaN is always an anomaly. A jump that repeats several times is let through.
  Anomaly CheckForAnomaly(uint32_t segment, const UpdateEncoder::Verdict& verdict);
  // Sets x = g, except in segments that already hold the result of a consensus.
  Status DiscardLocalTraining(Protocol& protocol, Passes* passes);
  // Hands a classified draft to the protocol, and begins the segment's next update.
  void Submit(const Draft& draft, const Weights& weights, Protocol& protocol);

  GlobalModel& model_;
  const Layout& layout_ = model_.layout();
  const Access access_;
  Schedule schedule_{&layout_};
  // These three know the normal size of updates, tell rollbacks from harmless loads, and notice
  // that outer steps fail to arrive or are overwritten by the script.
  UpdateMonitor monitor_{layout_.pieces};
  LoadTracker loads_{&layout_};
  SyncMonitor sync_monitor_{&layout_};
  UpdateEncoder encoder_{&model_, &loads_, &monitor_};
  ConsensusWindow consensus_window_{&layout_};
  std::vector<SegmentState> segments_;
  SumTree<double> distances_{layout_.count()};  // the squares of each segment's last update
  UpdateMonitor::Span trained_;                 // all training so far
  uint32_t bits_ = 0;  // per value of an update; 0: the updates carry no values
  bool in_consensus_ = false;
};

}  // namespace weightmesh::client::global
