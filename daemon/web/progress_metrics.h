// Writes the Prometheus gauges for the progress of each training run: its phase, step, loss,
// remaining time and bottleneck. The daemon's HTTP server calls it for /metrics. Any thread may
// call these functions.
#pragma once

#include <vector>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/progress.h"
#include "daemon/web/metrics_text.h"

namespace weightmesh {

// Appends them to `text`. Of the gauges for a machine it adds only those of this daemon, `self`,
// because Prometheus scrapes every daemon.
void AddProgress(const std::vector<RunProgress>& runs, NodeId self, MetricsText* text);

}  // namespace weightmesh
