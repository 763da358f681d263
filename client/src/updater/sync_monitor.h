// SyncMonitor: notices that a replica's weights x have stopped following the run, whatever the
// cause. Used by the handle's thread.
//
// No steps may come, the owners may drop its updates, or the script may undo the steps. For the
// last it takes four samples of a few pieces: before and after a Change, and after each of the
// trainer's next two steps. The second step shows what the first would have done without the
// Change.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/updater/load_tracker.h"
#include "client/src/updater/passes.h"

namespace weightmesh::client::global {

enum class SyncProblem : uint8_t { kNone, kNoSteps, kDropped, kUndone, kQuantized };

class SyncMonitor {
 public:
  // `layout` must outlive this.
  explicit SyncMonitor(const Layout* layout) : layout_(*layout) {}

  // x has been replaced, or will be.
  void Restart();
  // `interval`: the least steps between two updates.
  void BeginStep(const Context& context, double interval);
  // These two surround the passes that give x the model's changes.
  Status BeforeChanges(GlobalModel& model, const Weights& weights, const LoadTracker& loads,
                       Passes* passes);
  Status AfterChanges(Passes* passes);
  // Each problem is given once, until it has ended.
  SyncProblem TakeProblem() { return std::exchange(news_, SyncProblem::kNone); }

 private:
  // The trainer's steps, and the time that they have taken.
  struct Moment {
    double steps = 0;
    double seconds = 0;
  };
  struct Probe {
    uint32_t segment = 0;
    const Piece* piece = nullptr;
    double due_at = 0;                             // in steps
    std::vector<std::vector<float>> samples = {};  // of the present look
    double sampled_at = 0;
    uint32_t undone = 0;  // times in a row
  };

  void ChooseProbes(const Weights& weights);
  Status Sample(const std::vector<Probe*>& probes, Passes* passes) const;
  void Judge(Probe* probe);
  void Report(SyncProblem problem, bool holds, bool* is_reported);

  const Layout& layout_;
  Moment now_;
  double stepped_at_ = 0;  // as Context::now
  double interval_ = 0;
  Moment followed_at_;  // when the last update was settled
  Counters counts_;     // at the last step
  double drops_ = 0;
  std::vector<Probe> probes_;
  bool has_probes_ = false;
  bool has_reported_no_steps_ = false;
  bool has_reported_drops_ = false;
  bool has_reported_undoing_ = false;
  SyncProblem news_ = SyncProblem::kNone;
};

}  // namespace weightmesh::client::global
