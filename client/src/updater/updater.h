// Updater: the trainer's side of the global model (global/protocol.h). After each training step it
// applies the outer steps that have arrived to the trainer's weights x, and encodes the updates x -
// g that are due, where g is the global model.
//
// It runs on the trainer's thread, has no clock and never waits. It survives a reconnection to the
// daemon.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/global/protocol.h"
#include "client/src/guards/jump_guard.h"
#include "client/src/updater/load_tracker.h"
#include "client/src/updater/passes.h"
#include "client/src/updater/schedule.h"
#include "client/src/updater/sum_tree.h"
#include "client/src/updater/sync_monitor.h"
#include "client/src/updater/update_monitor.h"

namespace weightmesh::client::global {

// What one or more calls of Advance have done.
struct Progress {
  uint64_t parameters = 0;  // the parameters that were encoded, plus those that got a step
  bool has_news = false;    // the protocol's other threads have new work
  // Set if x was unusable, as after a NaN, and was replaced by g.
  Anomaly anomaly = Anomaly::kNone;
  SyncProblem problem = SyncProblem::kNone;
};

class Updater {
 public:
  // `model` and the coder must outlive this.
  Updater(GlobalModel* model, Access access);

  // Starts a new global model from the trainer's weights: g = x.
  Status Found(const Weights& weights, uint64_t step);
  // x = g. REQUIRES: no update is open.
  Status TakeGlobal(const Weights& weights, uint64_t step, const Unlocked& unlocked = {});
  // The script has overwritten these tensors; see LoadTracker::Note.
  void NoteSet(const uint8_t* tensors = nullptr) { loads_.Note(tensors); }
  // Whether x holds loaded weights, or the training of another branch, that no update has carried
  // yet.
  bool HasUnsentSet() const;

  void BeginStep(const StepInputs& inputs, Protocol& protocol);
  // With `is_outdated` the replica takes the others' mean, and contributes nothing.
  void BeginConsensus(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol);
  // Call Advance just before, without `unlocked`.
  void EndConsensus(Protocol& protocol);
  // Applies the steps that have arrived, and submits the updates that are due. Call it after
  // BeginStep or BeginConsensus, and again whenever more messages have arrived.
  Status Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                 const Unlocked& unlocked = {});

  Schedule& schedule() { return schedule_; }
  Passes PassesOn(const Weights& weights, const Unlocked& unlocked = {}) {
    return {&model_, &access_, &weights, unlocked};
  }
  // An estimate of the sum of (x - g)².
  double Distance() const { return distances_.sum(); }

 private:
  // The state of one segment of x.
  struct Local {
    UpdateMonitor::Span taken = {};  // taken_ at its last update
    uint64_t since = 0;              // UpdateMessage::began_at of its next update
    bool has_reset = false;        // its last update was a reset, whose step x has not received yet
    uint32_t far_updates = 0;      // how many updates in a row were jumps
    bool has_merge = false;        // x holds the training of a branch that has lost
    bool has_contributed = false;  // it has sent its update for the current consensus
  };
  // An update that is being prepared.
  struct Draft {
    uint32_t segment = 0;
    std::vector<uint8_t> flags;  // by piece
    std::shared_ptr<Code> code = {};
    std::vector<UpdateMonitor::Move> moves = {};
  };

  void Restart(const Weights& weights, uint64_t step);
  // Resets the segment's state after x has become g.
  void Refresh(uint32_t segment);
  UpdateMonitor::Span SpanOf(uint32_t segment) const;
  void TakeChanges(Protocol& protocol, Passes* passes, Progress* progress);
  Status Update(Protocol& protocol, const Weights& weights, Passes* passes, Progress* progress);
  std::vector<uint32_t> TakeDue(Protocol& protocol);
  Draft Begin(uint32_t segment, const Weights& weights) const;
  Status Encode(const Weights& weights, Passes* passes, std::span<Draft> drafts);
  // Flags unusual pieces. Returns whether the draft must be encoded again with more bits.
  bool Judge(Draft* draft, Anomaly* anomaly);
  void Submit(const Draft& draft, const Weights& weights, Protocol& protocol);

  GlobalModel& model_;
  const Layout& layout_ = model_.layout();
  const Access access_;
  Schedule schedule_{&layout_};
  UpdateMonitor monitor_{layout_.pieces};
  LoadTracker loads_{&layout_};
  SyncMonitor sync_monitor_{&layout_};
  std::vector<Local> locals_;
  SumTree<double> distances_{layout_.count()};  // the squares of each segment's last update
  std::vector<double> decays_;                  // by piece: weights.decay at its last update
  UpdateMonitor::Span taken_;                   // all training so far
  uint32_t bits_ = 0;
  bool in_consensus_ = false;
};

}  // namespace weightmesh::client::global
