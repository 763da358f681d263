// StreamTransport: moves segments over pipes, which are gRPC streams on the control port.
//
// It needs no port of its own, passes address translation, and is encrypted whenever calls are. One
// thread owns its links (stream_links.h); the methods post commands to it.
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

  // As StreamLinks::SetDetour. Any thread.
  virtual void SetDetour(NodeId node, std::string address, StreamDetour detour) = 0;
};

std::unique_ptr<StreamTransport> NewStreamTransport(StreamOptions options);

}  // namespace weightmesh
