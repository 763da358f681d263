// Finds out what limits a run's speed, from the timings that its replicas report. `weightmesh
// status`, the live page and the metrics all show this one answer. Pure.
//
// What costs steps comes first: a stall, a trainer for which others wait, then collectives. Next
// comes what makes exchanges rare, and last a machine that merely adds little.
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

// The first finding is the main one, and always exists. Any others name further machines.
std::vector<Bottleneck> FindBottlenecks(std::vector<PacedReplica> replicas);

// "node-b (ranks 8 to 15)" under --ddp, and otherwise "node-b".
std::string NameWithRanks(const std::string& machine, const DdpRanks& ranks);

}  // namespace weightmesh
