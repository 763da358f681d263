// The sockets at the two ends of a tunnel. Used on the executor's thread.
//
// gRPC can only dial an address. So a channel that needs a tunnel dials an Entrance, a socket of
// this process. At the far end a connection to that daemon's own control port takes the bytes.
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
  // `enter` gets each connection of this process; those of others are closed. ResourceExhausted
  // when descriptors run out.
  static absl::StatusOr<std::unique_ptr<Entrance>> Open(
      Executor* executor, std::function<void(FileDescriptor connection)> enter);
  ~Entrance();
  Entrance(const Entrance&) = delete;
  Entrance& operator=(const Entrance&) = delete;

  // For PeerClient: "@NAME", never the same twice.
  const std::string& address() const { return address_; }

 private:
  Entrance(Executor* executor, FileDescriptor listener, std::string address);

  Executor* const executor_;
  const FileDescriptor listener_;
  const std::string address_;
};

// Begins to connect to the control port of this daemon, which listens at `listen_address`.
absl::StatusOr<FileDescriptor> ConnectToOwnPort(const std::string& listen_address);

}  // namespace weightmesh
