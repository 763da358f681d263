// What /metrics shows: the core's reports as metrics for Prometheus; pure, any thread.
//
// No metric has a series for each pair of peer and segment: that would be thousands of lines. A
// metric's name, labels and meaning are a promise to dashboards and alerts.
#pragma once

#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/web/process_usage.h"

namespace weightmesh {

// Everything that the core tells. All of it is about this daemon and what it knows.
struct MeshReports {
  TopologySnapshot topology;
  StatsReport stats;
  std::vector<RunSnapshot> runs;
  LinksReport links;
  std::vector<RunProgress> progress = {};
};

// `reports`: null while the daemon does not serve yet.
std::string Metrics(absl::string_view version, bool ready, const MeshReports* reports,
                    const ProcessUsage& usage);

}  // namespace weightmesh
