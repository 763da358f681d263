// ServedPipes: accepts the pipes that other daemons open to this one. A pipe is a bidirectional
// gRPC stream (PeerService.OpenPipe) that carries weights or a tunnel. Thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/peer/pipe_handler.h"
#include "daemon/core/base/mutex.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {

class PipeCall;

class ServedPipes {
 public:
  // Checks the version of a hello, and that its sender has the certificate of the call.
  using CheckHello = std::function<absl::Status(const v1::PipeHello&)>;

  // `handler` must outlive the server; if it is null, all pipes are refused. `gatekeeper` is null
  // for plaintext.
  ServedPipes(PipeHandler* handler, std::shared_ptr<Gatekeeper> gatekeeper)
      : handler_(handler), gatekeeper_(std::move(gatekeeper)) {}

  PipeHandler* handler() const { return handler_; }

  // The reactor of a new call, for gRPC.
  grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>* Serve(
      grpc::CallbackServerContext* context, CheckHello check);

  // Breaks off all pipes, so that the server need not wait for them.
  void End();

 private:
  PipeHandler* const handler_;
  const std::shared_ptr<Gatekeeper> gatekeeper_;
  Mutex mutex_;
  std::vector<std::weak_ptr<PipeCall>> calls_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace weightmesh
