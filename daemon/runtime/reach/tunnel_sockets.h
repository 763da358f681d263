// The local sockets at the two ends of a *tunnel*, which carries a gRPC connection to a daemon that
// cannot be dialed, as behind NAT. Used on the event loop's thread.
//
// gRPC can only dial an address. So a channel that needs a tunnel dials an Entrance, a listening
// socket of this same process, and the daemon passes the bytes on. At the far end they go into a
// connection to that daemon's own gRPC port. Neither gRPC's client nor its server knows of the
// tunnel.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/loop/executor.h"

namespace weightmesh {

class Entrance {
 public:
  // Listens, and calls `enter` with each connection from this process. Those of other processes are
  // closed. ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<Entrance>> Open(
      Executor* executor, std::function<void(FileDescriptor connection)> enter);
  ~Entrance();
  Entrance(const Entrance&) = delete;
  Entrance& operator=(const Entrance&) = delete;

  // The address to dial: "@NAME", an abstract Unix socket with a random name.
  const std::string& address() const { return address_; }

 private:
  Entrance(Executor* executor, FileDescriptor listener, std::string address);

  Executor* const executor_;
  const FileDescriptor listener_;
  const std::string address_;
};

// Begins a non-blocking connection to this daemon's own gRPC port, which is at `listen_address`.
absl::StatusOr<FileDescriptor> ConnectToOwnPort(const std::string& listen_address);

}  // namespace weightmesh
