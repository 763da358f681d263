// Converts the messages of --ddp collectives (core/messages/member_message.h) to and from their
// protobuf form, v1::Letter. Pure, any thread.
#pragma once

#include <memory>

#include "absl/status/statusor.h"
#include "daemon/core/messages/member_message.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

v1::Letter ToProto(const collective::MemberMessage& message);
// InvalidArgument names the part that no daemon would send.
absl::StatusOr<std::shared_ptr<const collective::MemberMessage>> MemberMessageFromProto(
    const v1::Letter& proto);

}  // namespace weightmesh
