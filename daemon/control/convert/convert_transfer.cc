// Converts the *members* of transfers to and from protobuf. A transfer copies state exactly from
// one trainer to others, such as the optimizer's for a replica that joins. Each daemon lists its
// trainers that take part in one in its status messages, which is how they find each other. Fields
// are copied one to one.
#include "daemon/control/convert/convert_transfer.h"

#include <utility>

#include "daemon/control/base/message_limits.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {

v1::TransferMembers ToProto(const std::vector<TransferMember>& members) {
  v1::TransferMembers proto;
  for (const TransferMember& member : members) {
    v1::TransferMember& row = *proto.add_members();
    row.set_key(member.key);
    row.set_attach(Value(member.attach));
    row.set_name(member.name);
    row.set_site(member.site);
    row.set_rank(member.rank);
    row.set_transfer_id(member.transfer_id);
    row.set_invitee(member.invitee);
    row.set_is_for_weights(member.is_for_weights);
    row.set_stage(static_cast<uint32_t>(member.stage));
    row.set_group(member.group);
    const auto& [wanted, ignored] = member.differences;
    row.mutable_wanted()->Add(wanted.begin(), wanted.end());
    row.mutable_ignored()->Add(ignored.begin(), ignored.end());
  }
  return proto;
}

// A peer is not trusted. Members with an invalid name or list of parts are left out, and so are
// those beyond the limit for one daemon.
std::vector<TransferMember> FromProto(const v1::TransferMembers& proto) {
  std::vector<TransferMember> members;
  for (const v1::TransferMember& row : proto.members()) {
    TransferMember member{.key = row.key(),
                          .attach = AttachId{row.attach()},
                          .name = row.name(),
                          .site = row.site(),
                          .rank = row.rank(),
                          .transfer_id = row.transfer_id(),
                          .invitee = row.invitee(),
                          .is_for_weights = row.is_for_weights(),
                          .stage = TransferStage{row.stage()},
                          .group = row.group()};
    member.differences.wanted.assign(row.wanted().begin(), row.wanted().end());
    member.differences.ignored.assign(row.ignored().begin(), row.ignored().end());
    if (member.differences.IsValid() && member.name.size() <= transfer::kTextBytesMax &&
        IsCleanText(member.name) && members.size() < kReplicasPerSenderMax) {
      members.push_back(std::move(member));
    }
  }
  return members;
}

}  // namespace weightmesh
