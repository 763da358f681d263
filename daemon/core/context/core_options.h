// The settings with which the core of a daemon starts. Plain data.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/mesh/swim/swim_policy.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/last_member.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

// Limits and settings. proto/weightmesh/v1/daemon_config.proto has their meanings and ranges.
struct NodeCoreOptions {
  NodeInfo self;
  std::string site;
  std::vector<std::string> seeds;
  std::vector<LastMember> last_members;  // the last KeepMembers of an earlier process of this node
  uint64_t generation = 0;               // its last KeepGeneration
  absl::Duration sync_interval = absl::Seconds(1);
  absl::Duration detection_target = swim::kDetectionTargetDefault;
  uint32_t runs_max = 64;
  uint32_t replicas_max = 64;
  uint32_t segments_max = 4096;
  uint32_t nodes_max = 4096;
  uint32_t sends_per_peer_max = 2;
  Launch launch = {};
  bool equal_shares = false;
  std::string host_name = {};
};

}  // namespace weightmesh
