// Messages between daemons: the core's form <-> protobuf; pure, any thread.
//
// FromProto checks every field: InvalidArgument names the field, its value and what is allowed.
// Limits: message_limits.h. protocol_version.h checks the protocol version before.
#pragma once

#include "absl/status/statusor.h"
#include "daemon/control/convert/indirect_probe.h"
#include "daemon/control/convert/link_offer.h"
#include "daemon/control/convert/schema_part.h"
#include "daemon/core/messages/member_message.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/weightmesh/v1/peer.pb.h"
#include "proto/weightmesh/v1/run_config.pb.h"

namespace weightmesh {

template <typename Tag>
v1::Id ToProto(const Id128<Tag>& id) {
  v1::Id proto;
  proto.set_high(id.high);
  proto.set_low(id.low);
  return proto;
}

// Each sets protocol_version, if its message has one.
v1::NodeInfo ToProto(const NodeInfo& node);
v1::RunConfig ToProto(const RunConfig& config);
v1::FoundingRecord ToProto(const FoundingRecord& record);
v1::JobRecord ToProto(const JobRecord& record);
v1::JobState ToProto(const JobState& state);
v1::SteeringRecord ToProto(const SteeringRecord& record);
v1::MemberMessage ToProto(const collective::MemberMessage& message);
v1::ReplicaInfo ToProto(const ReplicaInfo& replica);
v1::SyncMessage ToProto(const SyncMessage& message);
v1::GossipMessage ToProto(const swim::Message& message);
v1::IndirectProbeRequest ToProto(const IndirectProbeQuery& query);
v1::IndirectProbeReply ToProto(const IndirectProbeResult& result);
v1::ConnectRequest ToConnectRequest(const LinkOffer& offer);
v1::ConnectReply ToConnectReply(const LinkOffer& offer);
v1::SchemaRequest ToProto(const SchemaQuery& query);
v1::SchemaPart ToProto(const SchemaPart& part);

// These three cut lists and texts to their limits, and leave out rows that they cannot use.
JobRecord FromProto(const v1::JobRecord& proto);
Launch FromProto(const v1::Launch& proto);
SteeringRecord FromProto(const v1::SteeringRecord& proto);

// `field` names the node in the error.
absl::Status CheckNode(absl::string_view field, const NodeInfo& node);
absl::StatusOr<NodeInfo> FromProto(const v1::NodeInfo& proto);
absl::StatusOr<RunConfig> FromProto(const v1::RunConfig& proto);
absl::StatusOr<FoundingRecord> FromProto(const v1::FoundingRecord& proto);
// Also checks that replica_id is the one of (run_id, name).
absl::StatusOr<ReplicaInfo> FromProto(const v1::ReplicaInfo& proto, absl::string_view run_id);
absl::StatusOr<RunState> FromProto(const v1::RunState& proto);
absl::StatusOr<SyncMessage> FromProto(const v1::SyncMessage& proto);
absl::StatusOr<swim::Message> FromProto(const v1::GossipMessage& proto);
absl::StatusOr<IndirectProbeQuery> FromProto(const v1::IndirectProbeRequest& proto);
absl::StatusOr<IndirectProbeResult> FromProto(const v1::IndirectProbeReply& proto);
absl::StatusOr<LinkOffer> FromProto(const v1::ConnectRequest& proto);
absl::StatusOr<LinkOffer> FromProto(const v1::ConnectReply& proto);
absl::StatusOr<SchemaQuery> FromProto(const v1::SchemaRequest& proto);
// Checks the data types only; MakeSchema (daemon/mem/schema.h) checks the complete schema.
absl::StatusOr<SchemaPart> FromProto(const v1::SchemaPart& proto);
absl::StatusOr<std::shared_ptr<const collective::MemberMessage>> MemberMessageFromProto(
    const v1::MemberMessage& proto);
// The run_id of the request.
absl::StatusOr<std::string> RunIdFromProto(const v1::BlobRequest& proto);
absl::StatusOr<std::string> BlobFromProto(const v1::BlobReply& proto);

}  // namespace weightmesh
