// PipeHandler: the interface through which the gRPC server hands two kinds of call from other
// daemons to the rest of this one. It is called on gRPC's threads.
//
// - A *pipe* is a bidirectional stream. It carries weights, or is a *tunnel*, which carries a whole
//   gRPC connection to a daemon that cannot be dialed, as behind NAT.
// - Such a daemon, a *guest*, keeps a long-polling call open here. When a tunnel to it is needed,
//   that call returns a *ticket*, and the guest opens a pipe with it.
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

// The first message of a pipe. It mirrors PipeHello in proto/weightmesh/v1/peer.proto.
struct PipeRequest {
  NodeInfo self;        // the caller
  NodeId meant_for;     // the daemon that it expects to answer
  Callee target = {};   // of a tunnel: the daemon to which it leads, either this one or a third
  bool bulk = false;    // the tunnel is for weights, so no calls may share its connection
  uint64_t ticket = 0;  // a guest takes up the tunnel that waits for it under this ticket

  bool is_tunnel() const { return !target.node.IsZero() || ticket != 0; }
};

// The answer to a guest's long-polling call. It mirrors AwaitTunnelsReply.
struct TunnelTickets {
  struct Ticket {
    uint64_t id = 0;
    bool bulk = false;
  };
  std::vector<Ticket> tickets;  // one for each tunnel that waits for the guest
  bool needless = false;        // this daemon can dial the guest, which need not poll again
};

// The most tickets in one reply, which bounds the connections that a peer can make this daemon
// open.
constexpr size_t kTicketsMax = 256;
// A guest's call is answered after at most this time, even without a ticket.
constexpr absl::Duration kTunnelWait = absl::Seconds(20);

// The sender of each message has been checked against its certificate. The methods must not block.
class PipeHandler {
 public:
  // Accepts a pipe, by answering with this daemon's identity. Any thread.
  using Greet = std::function<void(const NodeInfo& self)>;

  virtual ~PipeHandler() = default;

  // A pipe has been opened. The handler calls `greet`, or closes or drops the pipe, now or later.
  virtual void OnPipe(PipeRequest request, std::shared_ptr<Pipe> pipe, Greet greet) = 0;
  // A guest polls for tickets. The handler calls `done` once, now or later.
  virtual void OnAwaitTunnels(NodeInfo guest, NodeId meant_for,
                              std::function<void(absl::StatusOr<TunnelTickets>)> done) = 0;
};

}  // namespace weightmesh
