// Query and result of PeerService.IndirectProbe: one daemon asks another to probe a third; plain
// data.
#pragma once

#include "absl/time/time.h"
#include "daemon/core/messages/swim_message.h"

namespace weightmesh {

struct IndirectProbeQuery {
  swim::Message message;
  NodeInfo target;
  absl::Duration timeout;
};

struct IndirectProbeResult {
  swim::Message message;
  bool ack = false;  // the target has answered
};

}  // namespace weightmesh
