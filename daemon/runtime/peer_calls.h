// PeerCalls: makes the calls to other daemons that the core and the trainers ask for, and feeds the
// core their results. Used on the core's thread.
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
  CoreLoop* loop = nullptr;
  DataPlane* data_plane = nullptr;
  PeerClient* peers = nullptr;
  Router* router = nullptr;
  // Called when there is reason to doubt the way to a daemon that this one dials.
  std::function<void(const std::string& address)> on_doubt;
};

class PeerCalls {
 public:
  template <typename T>
  using Done = Router::Done<T>;

  explicit PeerCalls(PeerCallsOptions options) : options_(std::move(options)) {}

  void Run(const Sync& action);
  void Run(const Probe& action);
  void Run(const Gossip& action);
  void Run(const swim::IndirectProbe& action);
  void Run(const Connect& action);
  void Run(const SendMemberMessage& action);

  // Exchanges tokens with a daemon, opens the data link, and waits a moment for its best path.
  void LinkTo(const Callee& callee, absl::Duration timeout, Done<SessionId> done);
  void AskForSchema(const std::string& address, SchemaQuery query, absl::Duration timeout,
                    Done<SchemaPart> done);
  void AskForBlob(const std::string& run_id, std::function<void(std::string)> done);

  // `timeout`, or as long as a call to the farthest daemon may take.
  absl::Duration ForDistance(absl::Duration timeout) const;

 private:
  void Feed(const Event& event) { options_.loop->Feed(event); }
  void Doubt(const Callee& callee);

  const PeerCallsOptions options_;
};

}  // namespace weightmesh
