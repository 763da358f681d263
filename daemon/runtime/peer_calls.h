// PeerCalls: makes the gRPC calls to other daemons. The daemon's *core* is a state machine without
// I/O, which returns *actions* and takes *events*. This class runs each action that is a call, and
// feeds its result back as an event. It also makes the calls that a trainer needs when it attaches.
// Used on the core's thread.
#pragma once

#include <functional>
#include <string>

#include "absl/status/statusor.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/runtime/loop/core_loop.h"
#include "daemon/runtime/loop/data_plane.h"
#include "daemon/runtime/reach/router.h"

namespace weightmesh {

// All pointers must outlive the calls.
struct PeerCallsOptions {
  NodeInfo self;
  CoreLoop* loop = nullptr;         // takes the events
  DataPlane* data_plane = nullptr;  // moves the weights
  PeerClient* peers = nullptr;      // the gRPC client
  Router* router = nullptr;         // finds the address to dial, through proxies and tunnels
  // Called when the network to `address` may be losing packets, to start a diagnosis.
  std::function<void(const std::string& address)> on_doubt;
};

class PeerCalls {
 public:
  template <typename T>
  using Done = Router::Done<T>;

  explicit PeerCalls(PeerCallsOptions options) : options_(std::move(options)) {}

  // Exchanges the full status with a daemon.
  void Run(const Sync& action);
  // These three serve the failure detector: a ping, a ping with news, and a ping through a third
  // daemon.
  void Run(const Probe& action);
  void Run(const Gossip& action);
  void Run(const swim::IndirectProbe& action);
  // Opens the data link to a daemon.
  void Run(const Connect& action);
  // Delivers a message of a --ddp collective.
  void Run(const SendMemberMessage& action);

  // Exchanges offers of transports with a daemon, opens the data link, and waits a moment until the
  // best transport has been tested. `done` gets the id of that daemon's process.
  void LinkTo(const Callee& callee, absl::Duration timeout, Done<SessionId> done);
  // Fetches a part of a run's list of tensors from the daemon at `address`.
  void AskForSchema(const std::string& address, SchemaQuery query, absl::Duration timeout,
                    Done<SchemaPart> done);
  // Fetches the small *blob* of user data that a run's trainers have left for those who join.
  void AskForBlob(const std::string& run_id, std::function<void(std::string)> done);

  // `timeout`, or longer if a call to the farthest daemon may take longer.
  absl::Duration ForDistance(absl::Duration timeout) const;

 private:
  void Feed(const Event& event) { options_.loop->Feed(event); }
  void DiagnosePacketLoss(const Callee& callee);

  const PeerCallsOptions options_;
};

}  // namespace weightmesh
