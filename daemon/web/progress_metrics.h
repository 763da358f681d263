// The metrics of each run's progress; pure, any thread.
#pragma once

#include <vector>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/progress.h"
#include "daemon/web/metrics_text.h"

namespace weightmesh {

// Of the machines it adds only `self`, because each daemon is scraped.
void AddProgress(const std::vector<RunProgress>& runs, NodeId self, MetricsText* text);

}  // namespace weightmesh
