// Writes the traces of daemons in Perfetto's format (proto/weightmesh/v1/perfetto.proto). Pure.
//
// Each daemon is a process with a track for each of its replicas, where the rounds are. Below a
// replica are its pulls, and its transfers to others. They overlap, so each kind has as many tracks
// as it needs. An arrow leads from a pull to its transfer.
#pragma once

#include <cstdint>
#include <ostream>
#include <vector>

#include "daemon/ctl/traces/trace_collector.h"

namespace weightmesh::ctl {

struct TraceCounts {
  uint64_t rounds = 0;
  uint64_t pulls = 0;
  uint64_t transfers = 0;
};

TraceCounts WriteTrace(const std::vector<DaemonTrace>& daemons, std::ostream* out);

}  // namespace weightmesh::ctl
