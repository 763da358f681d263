// Converts the messages about *pipes* between the daemon's own structs and protobuf. A pipe is a
// bidirectional gRPC stream between two daemons. It begins with a *hello*, and then carries
// *frames* of weights, or a tunnel to a daemon that cannot be dialed. Such a daemon polls for
// *tickets*, each of which tells it to dial one tunnel. Any thread may call these functions.
#pragma once

#include "absl/status/statusor.h"
#include "daemon/control/convert/pipe_handler.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

// The hello also gets this daemon's protocol version.
v1::PipeHello ToProto(const PipeRequest& request);
v1::AwaitTunnelsReply ToProto(const TunnelTickets& tickets);

// Both validate a peer's message. InvalidArgument names the field that is wrong.
absl::StatusOr<PipeRequest> FromProto(const v1::PipeHello& proto);
absl::StatusOr<TunnelTickets> FromProto(const v1::AwaitTunnelsReply& proto);

// InvalidArgument if a message of a pipe has too many frames, or one that is too large.
absl::Status CheckFrames(const v1::PipeMessage& message);

}  // namespace weightmesh
