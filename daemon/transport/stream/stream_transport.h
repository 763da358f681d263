// StreamTransport: moves weights between daemons over *pipes*, which are bidirectional gRPC streams
// on the daemon's ordinary port. It is the fallback where RDMA and plain TCP cannot be used: it
// needs no port of its own, gets through NAT, and is encrypted whenever the gRPC calls are.
//
// One thread owns all its state (stream_links.h), and the methods post commands to that.
#pragma once

#include <memory>
#include <string>

#include "daemon/transport/stream/pipe.h"
#include "daemon/transport/stream/stream_links.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

class StreamTransport : public Transport {
 public:
  // Takes over a pipe that `peer` has dialed. With TLS the caller has checked that the pipe's
  // certificate is that node's. Any thread, also before Start and after Stop.
  virtual void Accept(NodeId peer, std::shared_ptr<Pipe> pipe) = 0;

  // From now on, pipes to the daemon `node` at `address` are dialed as `detour` says, such as
  // through a tunnel. An empty target ends that. Any thread.
  virtual void SetDetour(NodeId node, std::string address, StreamDetour detour) = 0;
};

std::unique_ptr<StreamTransport> NewStreamTransport(StreamOptions options);

}  // namespace weightmesh
