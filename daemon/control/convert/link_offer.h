// LinkOffer: the data by which another daemon's data plane can connect to this one; plain data.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "daemon/core/messages/sync_message.h"
#include "daemon/core/paths/link_plan.h"

namespace weightmesh {

// Call and answer of PeerService.Connect (proto/weightmesh/v1/peer.proto).
struct LinkOffer {
  NodeInfo self;
  std::string transport_address;  // what the sender's Transport::address() returned
  std::string transport_kind;     // "ucx", "loopback"
  uint64_t token = 0;             // the peer puts it on every frame to the sender; not 0
  NodeId meant_for = {};          // in a call: as SyncMessage::meant_for
  // None: the sender has only the transport of transport_address.
  std::optional<ByPath<PathOffer>> paths = std::nullopt;
  std::string inner_address = {};
};

}  // namespace weightmesh
