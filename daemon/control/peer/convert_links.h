// Messages about links and pipes: their plain form <-> protobuf, as in convert_peer.h. Pure.
#pragma once

#include "absl/status/statusor.h"
#include "daemon/control/peer/pipe_handler.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

// With protocol_version set to ours.
v1::PipeHello ToProto(const PipeRequest& request);
v1::AwaitTunnelsReply ToProto(const TunnelTickets& tickets);

absl::StatusOr<PipeRequest> FromProto(const v1::PipeHello& proto);
absl::StatusOr<TunnelTickets> FromProto(const v1::AwaitTunnelsReply& proto);

// Checks the number and the sizes of the frames.
absl::Status CheckFrames(const v1::PipeMessage& message);

}  // namespace weightmesh
