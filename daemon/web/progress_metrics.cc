// Writes the Prometheus gauges for the progress of each training run: its phase, step, loss,
// remaining time and bottleneck. The daemon's HTTP server calls it for /metrics.
//
// Of the gauges for a machine it adds only those of this daemon, `self`, because Prometheus scrapes
// every daemon. Begin writes a metric's header, and Add one sample with its labels.
#include "daemon/web/progress_metrics.h"

#include <algorithm>
#include <array>

namespace weightmesh {
namespace {

// Indexed by RunPhase, which begins at 1, and by Bottleneck::Kind.
constexpr std::array kPhaseLabels = {"", "waiting", "training", "finished", "stopped", "crashed"};
constexpr std::array<const char*, Bottleneck::kKinds> kBottleneckLabels = {
    "unknown", "none", "link", "owner", "encoding", "slow_trainer", "collectives", "bandwidth_cap"};

}  // namespace

void AddProgress(const std::vector<RunProgress>& runs, NodeId self, MetricsText* text) {
  text->Begin("weightmesh_run_phase", "gauge",
              "Always 1; the run is waiting, training, finished, stopped or crashed.");
  for (const RunProgress& run : runs)
    text->Add({{"run", run.run_id}, {"phase", kPhaseLabels[static_cast<size_t>(run.phase)]}}, 1);
  text->Begin("weightmesh_run_bottleneck", "gauge",
              "Always 1; labels name what limits the run. weightmeshctl status has the cure.");
  for (const RunProgress& run : runs) {
    if (run.phase != RunPhase::kTraining) continue;
    text->Add({{"run", run.run_id},
               {"kind", kBottleneckLabels[run.bottleneck.kind]},
               {"machine", run.bottleneck.machine}},
              1);
  }
  text->Begin("weightmesh_run_loss", "gauge", "Mean training loss of the run's replicas.");
  for (const RunProgress& run : runs) {
    if (run.loss.has_value()) text->Add({{"run", run.run_id}}, *run.loss);
  }

  const auto add_run_gauge = [&](absl::string_view name, absl::string_view help, auto field) {
    text->Begin(name, "gauge", help);
    for (const RunProgress& run : runs)
      text->Add({{"run", run.run_id}}, static_cast<double>(run.*field));
  };
  add_run_gauge("weightmesh_run_step", "The run's step.", &RunProgress::step);
  add_run_gauge("weightmesh_run_last_step", "The step at which it ends; 0 if unknown.",
                &RunProgress::run_steps);
  add_run_gauge("weightmesh_run_remaining_seconds", "Time until then; 0 if unknown.",
                &RunProgress::seconds_left);

  const auto add_machine_gauge = [&](absl::string_view name, absl::string_view help, auto field) {
    text->Begin(name, "gauge", help);
    for (const RunProgress& run : runs) {
      const auto own = std::ranges::find(run.machines, self, &MachineProgress::node);
      if (own != run.machines.end()) text->Add({{"run", run.run_id}}, (*own).*field);
    }
  };
  add_machine_gauge("weightmesh_training_share_ratio",
                    "This machine's part of the steps that all have taken.",
                    &MachineProgress::training_share);
  add_machine_gauge("weightmesh_wait_ratio",
                    "Share of the time in which its trainers wait for others.",
                    &MachineProgress::wait_share);
}

}  // namespace weightmesh
