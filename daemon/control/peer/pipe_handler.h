// PipeHandler: the interface through which the gRPC service hands the daemon incoming pipes
// (bidirectional streams from other daemons), and the long-polling calls of daemons that cannot be
// dialed and wait here for tunnel requests. It is called on gRPC's threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/paths/routes.h"
#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

// As PipeHello in proto/weightmesh/v1/peer.proto.
struct PipeRequest {
  NodeInfo self;
  NodeId meant_for;
  Callee target = {};
  bool bulk = false;
  uint64_t ticket = 0;

  bool is_tunnel() const { return !target.node.IsZero() || ticket != 0; }
};

// As AwaitTunnelsReply.
struct TunnelTickets {
  struct Ticket {
    uint64_t id = 0;
    bool bulk = false;
  };
  std::vector<Ticket> tickets;
  bool needless = false;
};

// The most tickets in one reply, which bounds the connections that a peer can make this daemon
// open.
constexpr size_t kTicketsMax = 256;
// How long AwaitTunnels waits at most.
constexpr absl::Duration kTunnelWait = absl::Seconds(20);

// The sender of each message has been checked against its certificate. The methods must not block.
class PipeHandler {
 public:
  // Accepts a pipe, in the name of this node. Any thread.
  using Greet = std::function<void(const NodeInfo& self)>;

  virtual ~PipeHandler() = default;

  // Calls `greet`, or closes or drops the pipe; perhaps later.
  virtual void OnPipe(PipeRequest request, std::shared_ptr<Pipe> pipe, Greet greet) = 0;
  // `done` as in PeerHandler.
  virtual void OnAwaitTunnels(NodeInfo guest, NodeId meant_for,
                              std::function<void(absl::StatusOr<TunnelTickets>)> done) = 0;
};

}  // namespace weightmesh
