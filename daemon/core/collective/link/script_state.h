// ScriptState: how much a training script under `weightmesh run --ddp` waits for other machines.
// The daemon knows that, because it carries out the script's collectives and step barriers across
// machines. The progress report (core/progress) uses it to name the machine or link that slows the
// job. Plain data.
#pragma once

#include <cstdint>
#include <map>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pace.h"

namespace weightmesh::collective {

// The collectives' traffic to one other daemon.
struct Sends {
  uint64_t confirmed_bytes = 0;  // in total
  bool is_busy = false;          // some are not confirmed yet
};

struct ScriptState {
  DdpRanks ranks = {};      // the script's process ranks on this machine, and their step time
  bool is_waiting = false;  // for other machines
  absl::Time since = {};    // when the present wait began, or the last one ended
  // The total time spent waiting in collectives and at barriers, until the current step began.
  absl::Duration waited = {};
  std::map<NodeId, Sends> messages = {};  // by receiving daemon
};

}  // namespace weightmesh::collective
