// SyncMonitor: notices that a replica's weights x have stopped following the global model, so that
// the user gets a warning. It runs on the trainer's thread.
//
// Three things can go wrong: no outer steps arrive, the owners drop the replica's updates, or the
// script undoes the steps. To detect the last, it samples a few pieces four times: before and after
// an outer step is applied, and after each of the next two training steps. The second training step
// shows what the first would have done without the outer step.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/updater/load_tracker.h"
#include "client/src/updater/passes.h"

namespace weightmesh::client::global {

// kQuantized: the exact values of a segment are lost, and the run goes on from quantized ones.
enum class SyncProblem : uint8_t { kNone, kNoSteps, kDropped, kUndone, kQuantized };

class SyncMonitor {
 public:
  // `layout` must outlive this.
  explicit SyncMonitor(const Layout* layout) : layout_(*layout) {}

  // Call it when x has been overwritten, or is about to be.
  void Restart();
  // `interval`: the least steps between two updates.
  void BeginStep(const Context& context, double interval);
  // Call these two before and after the outer steps are applied to x.
  Status BeforeChanges(GlobalModel& model, const Weights& weights, const LoadTracker& loads,
                       Passes* passes);
  Status AfterChanges(Passes* passes);
  // Returns each problem once, and again only after it has ended in between.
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
    std::vector<std::vector<float>> samples = {};  // of the current check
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
  double drops_ = 0;    // a leaky count of dropped updates
  std::vector<Probe> probes_;
  bool has_probes_ = false;
  bool has_reported_no_steps_ = false;
  bool has_reported_drops_ = false;
  bool has_reported_undoing_ = false;
  SyncProblem news_ = SyncProblem::kNone;
};

}  // namespace weightmesh::client::global
