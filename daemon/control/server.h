// ControlServer: the daemon's gRPC port with its services; used by the main thread only.
#pragma once

#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/convert/pipe_handler.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/control/peer/peer_handler.h"
#include "daemon/control/watch/watch_limits.h"

namespace weightmesh {

struct ServerOptions {
  WatchOptions watches;
  // The server pings each client at this interval. If a client does not answer within the timeout,
  // its machine or network is gone, and all its calls end.
  absl::Duration ping_interval = absl::Seconds(25);
  absl::Duration ping_timeout = absl::Seconds(10);
  // With a gatekeeper the port speaks TLS, and each call needs a role (access.h). Null: plaintext,
  // and everybody who reaches the port may call everything.
  std::shared_ptr<Gatekeeper> gatekeeper;
  // Gets the pipes of other daemons, and must outlive the server. Null: they are refused.
  PipeHandler* pipes = nullptr;
};

// PeerService, MeshService, and the standard health and reflection services.
class ControlServer {
 public:
  // Listens on `listen_address`, "host:port"; port 0: any free one. InvalidArgument: not an
  // address; Unavailable: the server cannot listen there, and the message says why. `source` and
  // `handler` must outlive the server, and may be called before Start returns. The health service
  // answers NOT_SERVING until SetServing(true). REQUIRES: CheckPlaintext allows the address.
  static absl::StatusOr<std::unique_ptr<ControlServer>> Start(const std::string& listen_address,
                                                              MeshSource* source,
                                                              PeerHandler* handler,
                                                              const ServerOptions& options = {});
  ~ControlServer();  // Shutdown(absl::ZeroDuration()) if that was not called
  ControlServer(const ControlServer&) = delete;
  ControlServer& operator=(const ControlServer&) = delete;

  // listen_address with the port that was taken.
  const std::string& address() const;

  // Sets the answer of the health service, for the server and each service.
  void SetServing(bool serving);

  // Refuses new calls, ends all watches and pipes, waits at most `grace` for open calls and cancels
  // the rest. Afterwards `source` and `handler` are not called any more. Idempotent.
  void Shutdown(absl::Duration grace);

 private:
  class Impl;
  explicit ControlServer(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace weightmesh
