// Updater: the trainer's side of the Protocol. It gives the weights x the steps that have come, and
// makes the updates that are due. It outlives the replica's sessions. Used by the handle's thread.
// It has no clock and does not wait.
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

// Sums over some calls of Advance.
struct Progress {
  uint64_t parameters = 0;  // that were encoded, plus those that have got a Change
  bool has_news = false;    // for the protocol's other threads
  // x was unusable, and g has replaced it.
  Anomaly anomaly = Anomaly::kNone;
  SyncProblem problem = SyncProblem::kNone;
};

class Updater {
 public:
  // `model` and the coder must outlive this.
  Updater(GlobalModel* model, Access access);

  // g = x, as a new history.
  Status Found(const Weights& weights, uint64_t step);
  // x = g. REQUIRES: no update is open.
  Status TakeGlobal(const Weights& weights, uint64_t step, const Unlocked& unlocked = {});
  // As LoadTracker::Note.
  void NoteSet(const uint8_t* tensors = nullptr) { loads_.Note(tensors); }
  // Whether x holds a reset, or the values of another branch, that are in no update yet.
  bool HasUnsentSet() const;

  void BeginStep(const StepInputs& inputs, Protocol& protocol);
  // `is_outdated`: the replica takes the others' mean, and adds nothing to it.
  void BeginConsensus(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol);
  // Call Advance just before, without `unlocked`.
  void EndConsensus(Protocol& protocol);
  // Call it after each Begin, and again whenever more has come.
  Status Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                 const Unlocked& unlocked = {});

  Schedule& schedule() { return schedule_; }
  Passes PassesOn(const Weights& weights, const Unlocked& unlocked = {}) {
    return {&model_, &access_, &weights, unlocked};
  }
  // An estimate of the sum of (x - g)².
  double Distance() const { return distances_.sum(); }

 private:
  struct Local {
    UpdateMonitor::Span taken = {};  // the training up to the last update
    uint64_t since = 0;              // UpdateMessage::began_at of the next one
    bool has_reset = false;          // the last one has, and x lacks its result
    uint32_t far_updates = 0;        // in a row
    bool has_merge = false;
    bool has_contributed = false;  // it has an update in the present consensus
  };
  struct Draft {
    uint32_t segment = 0;
    std::vector<uint8_t> flags;  // by piece
    std::shared_ptr<Code> code = {};
    std::vector<UpdateMonitor::Move> moves = {};
  };

  void Restart(const Weights& weights, uint64_t step);
  // x has become g.
  void Refresh(uint32_t segment);
  UpdateMonitor::Span SpanOf(uint32_t segment) const;
  void TakeChanges(Protocol& protocol, Passes* passes, Progress* progress);
  Status Update(Protocol& protocol, const Weights& weights, Passes* passes, Progress* progress);
  std::vector<uint32_t> TakeDue(Protocol& protocol);
  Draft Begin(uint32_t segment, const Weights& weights) const;
  Status Encode(const Weights& weights, Passes* passes, std::span<Draft> drafts);
  // Raises the flags. Returns whether the draft needs more bits for that.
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
