// What a member knows of its script's waits, for the run's status; plain data.
#pragma once

#include <cstdint>
#include <map>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pace.h"

namespace weightmesh::collective {

// The sends to one other daemon.
struct Sends {
  uint64_t confirmed_bytes = 0;  // since the beginning
  bool is_busy = false;          // some are not confirmed yet
};

struct ScriptState {
  DdpRanks ranks = {};
  bool is_waiting = false;  // for other machines
  absl::Time since = {};    // when the present wait began, or the last one ended
  // The sum of its waits for other machines in collectives and at barriers, until its last step
  // began.
  absl::Duration waited = {};
  std::map<NodeId, Sends> messages = {};
};

}  // namespace weightmesh::collective
