// Converts the *members* of transfers to and from protobuf. A transfer copies state exactly from
// one trainer to others, such as the optimizer's for a replica that joins. Each daemon lists its
// trainers that take part in one (core/messages/transfer_member.h) in its status messages, which is
// how they find each other. Any thread may call these functions.
#pragma once

#include <vector>

#include "daemon/core/messages/transfer_member.h"
#include "proto/weightmesh/v1/transfer.pb.h"

namespace weightmesh {

v1::TransferMembers ToProto(const std::vector<TransferMember>& members);
// Does not trust the peer, and never fails. It leaves out members with an invalid name or list of
// parts, and those beyond the limit for one daemon.
std::vector<TransferMember> FromProto(const v1::TransferMembers& proto);

}  // namespace weightmesh
