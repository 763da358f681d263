// Converts the messages that daemons exchange for the collectives of `weightmesh run --ddp`,
// between their own struct (core/messages/member_message.h) and protobuf. There the message is
// called a Letter. It carries one machine's status, and pieces of all-gathers. Any thread may call
// these functions.
#pragma once

#include <memory>

#include "absl/status/statusor.h"
#include "daemon/core/messages/member_message.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

v1::Letter ToProto(const collective::MemberMessage& message);
// Validates a peer's message. InvalidArgument names the part that no correct daemon would send.
absl::StatusOr<std::shared_ptr<const collective::MemberMessage>> MemberMessageFromProto(
    const v1::Letter& proto);

}  // namespace weightmesh
