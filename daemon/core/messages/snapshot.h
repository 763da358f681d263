// Snapshots of a node's state for operators: what the MeshService shows; plain data.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/progress.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

struct NodeSnapshot {
  NodeInfo info;
  bool reachable = true;
  std::string unreachable_reason;
  absl::Duration silent;  // the time since its last sign of life; zero for this node
  std::string host_name = {};
  Readiness readiness = Readiness::kUnknown;
  bool is_evicted = false;
};

struct ReplicaSnapshot {
  std::string run_id;
  ReplicaInfo info;
  NodeId node;
  int32_t rank = -1;  // -1: not in the view
  bool reachable = true;
  std::string sites_ignored_reason = {};  // of its run
  uint32_t share_period = 1;              // it takes part in one of so many exchanges
  std::string share_reason = {};
  TrainerStatus trainer = {};
};

// Bytes a second, by the node that receives them and the one that sends them.
using TrafficSnapshot = std::map<NodeId, std::map<NodeId, double>>;

struct TopologySnapshot {
  NodeId self;
  std::vector<NodeSnapshot> nodes;
  std::vector<ReplicaSnapshot> replicas;
  TrafficSnapshot traffic = {};
};

struct ReplicaStatsSnapshot {
  std::string run_id;
  AttachId attach{};
  ReplicaInfo info;
  ReplicaStatistics statistics;
  std::vector<std::string> source_names;  // by rank
  std::vector<ReplicaId> source_ids;      // by rank
  bool consensus_distance_is_bound = false;
  double view_agreement = 0;
  std::string shortfall;  // why little arrives, and the cure; empty if enough does
  uint32_t share_period = 1;
  TrainerStatus trainer = {};
};

struct RunSnapshot {
  std::string run_id;
  FoundingRecord founding;
  bool started = false;
  Round newest_round{};
  uint32_t replicas = 0;
  uint32_t local_replicas = 0;
  uint32_t live_replicas = 0;
  DerivedTimes times;
  std::vector<RunScalar> scalars = {};
  RunPhase phase = RunPhase::kWaiting;
};

struct AssignmentSnapshot {
  ReplicaId reader;
  std::string reader_name;
  ReplicaId source;
  std::string source_name;
};

struct ScheduleSnapshot {
  ScheduleKind schedule{};
  Round round{};
  std::vector<AssignmentSnapshot> assignments;  // by rank of the reader
};

struct LinkSnapshot {
  NodeInfo peer;
  LinkStatistics statistics;
};

}  // namespace weightmesh
