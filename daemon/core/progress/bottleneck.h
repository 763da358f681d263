// Finds out what limits a run's speed, from the timings that its replicas report. `weightmesh
// status`, the live page and the metrics all show this one answer.
//
// The causes are checked in the order of their harm:
//
// 1. Those that cost training steps: a machine that has stalled, a slow trainer for which the
//    others wait, and the script's collectives.
// 2. Those that make the replicas sync less often, such as a slow link.
// 3. A slow machine that delays nobody, and merely contributes little.
#pragma once

#include <string>
#include <vector>

#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/progress.h"

namespace weightmesh {

// A replica that takes part in the run.
struct PacedReplica {
  NodeId node = {};
  std::string machine = {};  // its name, for people
  Pace pace = {};            // its measured speed, and where its time goes
  bool is_left_out = false;  // it sits out most gossip exchanges, because its link is slow
};

// The first finding is the main one, and always exists. Any others name further machines.
std::vector<Bottleneck> FindBottlenecks(std::vector<PacedReplica> replicas);

// "node-b (ranks 8 to 15)" under --ddp, and otherwise "node-b".
std::string NameWithRanks(const std::string& machine, const DdpRanks& ranks);

}  // namespace weightmesh
