// Names what limits a run. Pure. Every view shows this one answer.
//
// What costs steps comes first: a trainer for which others wait, then collectives. Next comes what
// makes exchanges rare, and last a machine that merely adds little.
#pragma once

#include <string>
#include <vector>

#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/progress.h"

namespace weightmesh {

// A replica that takes part in the run.
struct PacedReplica {
  NodeId node = {};
  std::string machine = {};
  Pace pace = {};
  bool is_left_out = false;  // of most exchanges, for its slow link
};

Bottleneck FindBottleneck(std::vector<PacedReplica> replicas);

}  // namespace weightmesh
