// Metrics of the daemon, and of the runs that it knows.
#include "daemon/web/metrics.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <utility>

#include "daemon/web/mesh_metrics.h"
#include "daemon/web/metrics_text.h"
#include "daemon/web/progress_metrics.h"

namespace weightmesh {
namespace {

// By FrameRefusal.
constexpr std::array<const char*, kFrameRefusalCount> kRefusals = {
    "malformed", "unknown_token", "unfitting", "too_many", "overrun"};

void AddOne(absl::string_view name, absl::string_view type, absl::string_view help, double value,
            MetricsText* text) {
  text->Begin(name, type, help);
  text->Add({}, value);
}

void AddProcess(const ProcessUsage& usage, MetricsText* text) {
  AddOne("process_start_time_seconds", "gauge", "Start of the process, in seconds since 1970.",
         usage.start_time_seconds, text);
  AddOne("process_cpu_seconds_total", "counter", "CPU time of the process.", usage.cpu_seconds,
         text);
  AddOne("process_resident_memory_bytes", "gauge",
         "Memory of the process, arenas of its replicas included.", usage.resident_bytes, text);
  AddOne("process_open_fds", "gauge", "Open file descriptors.", usage.open_fds, text);
  AddOne("process_max_fds", "gauge", "Most file descriptors that may be open.", usage.max_fds,
         text);
}

void AddDaemon(const MeshReports& reports, MetricsText* text) {
  const std::vector<NodeSnapshot>& nodes = reports.topology.nodes;
  AddOne("weightmesh_nodes", "gauge", "Daemons that this one knows, itself included.",
         static_cast<double>(nodes.size()), text);
  AddOne("weightmesh_nodes_reachable", "gauge", "Known daemons that answer, itself included.",
         static_cast<double>(std::count_if(
             nodes.begin(), nodes.end(), [](const NodeSnapshot& node) { return node.reachable; })),
         text);
  AddOne("weightmesh_nodes_lost_total", "counter",
         "How often another daemon has stopped answering, or left.",
         static_cast<double>(reports.stats.nodes_lost), text);
  text->Begin("weightmesh_frames_refused_total", "counter",
              "Bad frames from other daemons. A correct daemon sends none.");
  for (uint32_t reason = 0; reason < kFrameRefusalCount; ++reason) {
    text->Add({{"reason", kRefusals[reason]}},
              static_cast<double>(reports.stats.frames_refused[reason]));
  }
  AddOne("weightmesh_answers_unasked_total", "counter",
         "Answers that came when no pull waited for them any more.",
         static_cast<double>(reports.stats.answers_unasked), text);
  AddOne("weightmesh_control_calls_total", "counter", "Answered calls to and from other daemons.",
         static_cast<double>(reports.links.control_calls), text);
  AddOne("weightmesh_control_sent_bytes_total", "counter",
         "Sent bytes of their messages, without headers.",
         static_cast<double>(reports.links.control_bytes_sent), text);
  AddOne("weightmesh_control_received_bytes_total", "counter",
         "Received bytes of their messages, without headers.",
         static_cast<double>(reports.links.control_bytes_received), text);
  if (reports.stats.certificate_ends == absl::InfiniteFuture()) return;
  AddOne("weightmesh_certificate_expiry_timestamp_seconds", "gauge",
         "When this daemon's certificate expires, in Unix time.",
         static_cast<double>(absl::ToUnixSeconds(reports.stats.certificate_ends)), text);
}

void AddRuns(const std::vector<RunSnapshot>& runs, MetricsText* text) {
  const auto add = [&](absl::string_view name, absl::string_view help, auto value) {
    text->Begin(name, "gauge", help);
    for (const RunSnapshot& run : runs) {
      text->Add({{"run", run.run_id}}, static_cast<double>(value(run)));
    }
  };
  add("weightmesh_run_started", "1 once the replicas of the run train.",
      [](const RunSnapshot& run) { return run.started; });
  add("weightmesh_run_replicas", "Replicas in the view of this daemon.",
      [](const RunSnapshot& run) { return run.replicas; });
  add("weightmesh_run_replicas_live", "Replicas that have neither left nor died, and answer.",
      [](const RunSnapshot& run) { return run.live_replicas; });
  add("weightmesh_run_replicas_min", "Replicas without which the run does not start.",
      [](const RunSnapshot& run) { return run.founding.config.replicas_min; });
  add("weightmesh_run_round", "Newest published round that this daemon knows.",
      [](const RunSnapshot& run) { return Value(run.newest_round); });
}

void AddRunScalars(const StatsReport& stats, MetricsText* text) {
  const auto add = [&](absl::string_view name, absl::string_view help, auto field) {
    text->Begin(name, "gauge", help);
    for (const auto& [run_id, scalars] : stats.run_scalars) {
      for (const RunScalar& scalar : scalars) {
        text->Add({{"run", run_id}, {"name", scalar.name}}, static_cast<double>(scalar.*field));
      }
    }
  };
  add("weightmesh_run_reported_mean", "Mean of a number that the run's trainers report.",
      &RunScalar::mean);
  add("weightmesh_run_reported_replicas", "Replicas whose values are in that mean.",
      &RunScalar::replicas);
}

}  // namespace

std::string Metrics(absl::string_view version, bool ready, const MeshReports* reports,
                    const ProcessUsage& usage) {
  MetricsText text;
  text.Begin("weightmesh_build_info", "gauge", "Always 1; the label is the daemon's version.");
  text.Add({{"version", version}}, 1);
  AddOne("weightmesh_ready", "gauge", "1 if /readyz says that the daemon is ready.", ready, &text);
  if (reports != nullptr) {
    AddDaemon(*reports, &text);
    AddRuns(reports->runs, &text);
    AddProgress(reports->progress, reports->topology.self, &text);
    AddRunScalars(reports->stats, &text);
    AddReplicas(reports->stats.replicas, &text);
    AddLinks(reports->links, reports->topology, &text);
  }
  AddProcess(usage, &text);
  return text.text();
}

}  // namespace weightmesh
