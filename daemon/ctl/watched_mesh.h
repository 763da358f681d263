// WatchedTopology, WatchedStats: the current state, put together from the events of a watch. Pure.
#pragma once

#include <map>
#include <string>
#include <utility>

#include "absl/time/time.h"
#include "proto/weightmesh/v1/mesh.pb.h"

namespace weightmesh::ctl {

class WatchedTopology {
 public:
  // `now` is the time of the event, by the same clock as in At.
  void Apply(const v1::TopologyEvent& event, absl::Time now);

  // The state at time `now`, with rows in the order of GetTopology. silent_ms of an unreachable
  // node grows with time. For a reachable node it is 0, because no event tells how long it was
  // silent.
  v1::Topology At(absl::Time now) const;

 private:
  struct Node {
    v1::Node row;
    absl::Time came;
  };

  std::string self_;
  std::map<std::string, Node> nodes_;                                    // by node_id
  std::map<std::pair<std::string, std::string>, v1::Replica> replicas_;  // by run_id, replica_id
};

class WatchedStats {
 public:
  void Apply(const v1::StatsEvent& event);
  const v1::Stats& stats() const { return stats_; }

 private:
  v1::Stats stats_;
};

}  // namespace weightmesh::ctl
