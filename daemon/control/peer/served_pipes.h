// ServedPipes: accepts the *pipes* that other daemons open to this one, for the gRPC server. A pipe
// is a bidirectional stream (PeerService.OpenPipe) that carries weights, or a tunnel to a daemon
// that cannot be dialed. Its first message, the *hello*, says who calls and why. After that has
// been checked, the pipe goes to the PipeHandler. Thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/convert/pipe_handler.h"
#include "daemon/core/base/mutex.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {

class PipeCall;

class ServedPipes {
 public:
  // Checks the version of a hello, and that its sender has the certificate of the call.
  using CheckHello = std::function<absl::Status(const v1::PipeHello&)>;

  // `handler` must outlive the server. If it is null, all pipes are refused. `gatekeeper` checks
  // TLS certificates, and is null for plaintext.
  ServedPipes(PipeHandler* handler, std::shared_ptr<Gatekeeper> gatekeeper)
      : handler_(handler), gatekeeper_(std::move(gatekeeper)) {}

  PipeHandler* handler() const { return handler_; }

  // Begins to serve a new call, and returns its reactor for gRPC. The reactor frees itself.
  grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>* Serve(
      grpc::CallbackServerContext* context, CheckHello check);

  // Breaks off all pipes, so that the server need not wait for them.
  void End();

 private:
  PipeHandler* const handler_;
  const std::shared_ptr<Gatekeeper> gatekeeper_;
  Mutex mutex_;
  std::vector<std::weak_ptr<PipeCall>> calls_ ABSL_GUARDED_BY(mutex_);  // for End
};

}  // namespace weightmesh
