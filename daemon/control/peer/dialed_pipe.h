// Opens a Pipe to another daemon. A *pipe* is a bidirectional gRPC stream (PeerService.OpenPipe).
// It carries weights, or a tunnel to a daemon that cannot be dialed. Any thread may use it.
//
// Includes gRPC, so only .cc files may include it.
#pragma once

#include <grpcpp/grpcpp.h>

#include <functional>
#include <memory>

#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/convert/pipe_handler.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {

struct DialedPipeOptions {
  std::shared_ptr<grpc::Channel> channel;  // may be null if on_begin refuses the call
  std::shared_ptr<Gatekeeper> gatekeeper;  // checks TLS certificates; null: plaintext
  // Called before the call begins. An error ends the pipe.
  std::function<absl::Status(grpc::ClientContext*)> on_begin;
  // Called on a gRPC thread when the call has ended, if on_begin has allowed it. It returns a
  // second function, which is called last, when this thread no longer refers to the call.
  std::function<std::function<void()>(grpc::ClientContext*)> on_end;
};

// Returns at once, and a failure shows as the pipe's end. No data leaves before the other side has
// shown that it is the daemon request.meant_for.
std::shared_ptr<Pipe> DialPipe(const PipeRequest& request, DialedPipeOptions options);

}  // namespace weightmesh
