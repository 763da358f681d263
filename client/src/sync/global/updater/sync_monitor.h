// SyncMonitor: notices that a replica has stopped learning from the others, so that the user gets a
// warning. It runs on the trainer's thread.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. Below, x is the trainer's own weights, to
// which the outer steps are added, too.
//
// Three things can go wrong: no outer steps arrive, the owners drop the replica's updates, or the
// script undoes the steps by overwriting x. To detect the last, the monitor samples a few tensors
// four times: before and after an outer step is applied, and after each of the next two training
// steps. The second training step shows what the first would have done without the outer step.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "client/src/sync/global/state/context.h"
#include "client/src/sync/global/updater/load_tracker.h"
#include "client/src/sync/global/updater/passes.h"

namespace weightmesh::client::global {

enum class SyncProblem : uint8_t {
  kNone,
  kNoSteps,    // no outer steps arrive
  kDropped,    // the owners drop this replica's updates
  kUndone,     // the script overwrites what the outer steps add
  kQuantized,  // the exact values of a segment are lost, and the run goes on from an 8-bit copy
};

class SyncMonitor {
 public:
  // `layout` must outlive this.
  explicit SyncMonitor(const Layout* layout) : layout_(*layout) {}

  // Call it when x has been overwritten, or is about to be.
  void Restart();
  // Call it after each training step. `interval` is the least steps between two updates of a
  // segment.
  void BeginStep(const Context& context, double interval);
  // Call these two before and after the outer steps are applied to x.
  Status BeforeChanges(GlobalModel& model, const Weights& weights, const LoadTracker& loads,
                       Passes* passes);
  Status AfterChanges(Passes* passes);
  // Returns each problem once, and again only after it has ended in between.
  SyncProblem TakeProblem() { return std::exchange(new_problem_, SyncProblem::kNone); }

 private:
  // The trainer's steps, and the time that they have taken.
  struct Moment {
    double steps = 0;
    double seconds = 0;
  };
  // One of the few pieces (parts of a tensor) that are sampled to see whether steps are undone.
  struct Probe {
    uint32_t segment = 0;
    const Piece* piece = nullptr;
    double due_at = 0;                             // the step from which its next check may begin
    std::vector<std::vector<float>> samples = {};  // of the current check
    double sampled_at = 0;                         // the step of its last sample
    uint32_t undone = 0;  // how many checks in a row have found the step undone
  };

  void ChooseProbes(const Weights& weights);
  Status Sample(const std::vector<Probe*>& probes, Passes* passes) const;
  void FinishCheck(Probe* probe);
  void Report(SyncProblem problem, bool holds, bool* is_reported);

  const Layout& layout_;
  Moment now_;
  double stepped_at_ = 0;  // the protocol's time at the last training step
  double interval_ = 0;
  Moment answered_at_;     // when an outer step last answered an update
  Counters last_counts_;   // the protocol's totals at the last training step
  double drop_score_ = 0;  // counts dropped updates, and falls with included ones
  std::vector<Probe> probes_;
  bool has_probes_ = false;
  bool has_reported_no_steps_ = false;
  bool has_reported_drops_ = false;
  bool has_reported_undoing_ = false;
  SyncProblem new_problem_ = SyncProblem::kNone;  // what TakeProblem returns next
};

}  // namespace weightmesh::client::global
