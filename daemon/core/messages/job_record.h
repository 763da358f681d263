// What the launcher, its daemon and the other daemons exchange about a job; plain data.
// proto/weightmesh/v1/job.proto has the meaning of each field; `first_node` is its `opener`.
#pragma once

#include <cstddef>
#include <cstdint>
#include <set>
#include <string>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

using MachineId = uint64_t;

// A record travels in every sync, so these limits bound the size of syncs, and what a peer can make
// this daemon store.
constexpr size_t kJobRunsMax = 256;
constexpr size_t kFinishedMachinesMax = 4096;
constexpr size_t kFailureBytesMax = 512;

struct JobRecord {
  // Of the sender's launch.
  MachineId machine = 0;  // 0: no launcher has started the sender, so there is no record
  bool opens = false;
  uint32_t trainers = 0;
  bool has_trained = false;
  // Of the job.
  uint64_t id = 0;
  MachineId first_node = 0;
  uint32_t replicas = 0;
  std::set<RunKey> runs = {};
  uint64_t ends_at = 0;
  std::set<MachineId> finished = {};
  bool first_node_has_finished = false;
  std::string failure = {};
  MachineId failed_machine = 0;
  absl::Duration failure_age = {};

  friend bool operator==(const JobRecord&, const JobRecord&) = default;
};

// What the other daemons need not know of a launch.
struct JobState {
  JobRecord record = {};
  bool has_met = false;
  bool awaits_next_job = false;
  bool is_over = false;
  bool has_refused = false;
  bool first_node_is_lost = false;
  bool awaits_lost = false;
  std::string hopeless = {};
  bool is_stopped = false;
  bool is_evicted = false;

  friend bool operator==(const JobState&, const JobState&) = default;
};

struct Launch {
  MachineId machine = 0;  // 0: no launcher has started this daemon
  bool opens = false;
  uint32_t replicas = 0;
  bool is_fixed = false;
  bool may_return = false;
  uint32_t trainers = 0;
  uint32_t trainers_finished = 0;
  bool has_finished = false;
  std::string failure = {};
  JobRecord known = {};
};

}  // namespace weightmesh
