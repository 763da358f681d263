// What the configuration means for each part of a node; pure, any thread.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/control/server.h"
#include "daemon/core/node/node_core.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/mem/schema.h"
#include "daemon/transport/stream/stream_links.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

SchemaLimits SchemaLimitsOf(const v1::Limits& limits);
ArenaLimit ArenaLimitOf(const v1::Limits& limits);
// `gatekeeper`: null without certificates.
ServerOptions ServerOptionsOf(const v1::Limits& limits, std::shared_ptr<Gatekeeper> gatekeeper);
// Seeds that are host names (`named`), or those that are addresses.
std::vector<std::string> SeedsOf(const v1::DaemonConfig& config, bool named);
NodeCoreOptions CoreOptions(const v1::DaemonConfig& config, const NodeInfo& self);
// `peers` must outlive the transport.
StreamOptions StreamOptionsOf(const NodeInfo& self, PeerClient* peers, bool encrypted);
// The control port at an address of this machine, for LinkOffer::inner_address. A wildcard in
// `listen_address` is replaced by the host of one of the `data_listeners`, if there is one.
std::string InnerAddress(const std::string& listen_address,
                         const std::vector<std::string>& data_listeners);

}  // namespace weightmesh
