// Converts the members of exact state transfers (core/messages/transfer_member.h) to and from
// protobuf, for the syncs between daemons. Pure, any thread.
#pragma once

#include <vector>

#include "daemon/core/messages/transfer_member.h"
#include "proto/weightmesh/v1/transfer.pb.h"

namespace weightmesh {

v1::TransferMembers ToProto(const std::vector<TransferMember>& members);
// Leaves out members that are impossible, and those beyond the limit.
std::vector<TransferMember> FromProto(const v1::TransferMembers& proto);

}  // namespace weightmesh
