// Messages between daemons: the core's form <-> protobuf; pure, any thread.
//
// FromProto checks every field: InvalidArgument names the field, its value and what is allowed.
// Limits: message_limits.h. protocol_version.h checks the protocol version before.
#pragma once

#include "absl/status/statusor.h"
#include "daemon/control/convert/indirect_probe.h"
#include "daemon/control/convert/link_offer.h"
#include "daemon/control/convert/schema_part.h"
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

v1::Pace ToProto(const Pace& pace);
Pace FromProto(const v1::Pace& proto);
v1::GlobalPart ToProto(const mail::Report& part);
mail::Report FromProto(const v1::GlobalPart& proto);

// The fields that v1::ReplicaInfo and v1::ReplicaDetails share: daemons send each other the id as
// numbers, and operators see it as text.
template <typename Proto>
void SetAllButId(const ReplicaInfo& replica, Proto* proto) {
  proto->set_name(replica.name);
  proto->set_state(static_cast<v1::ReplicaState>(replica.state));
  proto->set_published_round(Value(replica.published_round));
  proto->set_mixed_round(Value(replica.mixed_round));
  proto->set_step(replica.record.step);
  proto->set_life(replica.life);
  proto->set_active_from(Value(replica.active_from));
  proto->set_left_at(Value(replica.left_at));
  proto->set_content_at(Value(replica.content_at));
  proto->set_stops_after(Value(replica.stops_after));
  proto->set_consensus_distance(replica.consensus_distance);
  proto->set_site(replica.site);
  proto->set_bytes_from_own_site(replica.site_traffic.from_own_site);
  proto->set_bytes_from_other_sites(replica.site_traffic.from_other_sites);
  proto->set_bytes_to_other_sites(replica.site_traffic.to_other_sites);
  if (replica.global_part.parameters != 0)
    *proto->mutable_global_part() = ToProto(replica.global_part);
}

v1::NodeInfo ToProto(const NodeInfo& node);
v1::RunConfig ToProto(const RunConfig& config);
v1::FoundingRecord ToProto(const FoundingRecord& record);
v1::LinkShare ToProto(const LinkShare& share);
v1::Attendance ToProto(const Attendance& attendance);
v1::ReplicaInfo ToProto(const ReplicaInfo& replica);
// With protocol_version set to ours.
v1::SyncMessage ToProto(const SyncMessage& message);
// With protocol_version set to ours.
v1::GossipMessage ToProto(const swim::Message& message);
v1::IndirectProbeRequest ToProto(const IndirectProbeQuery& query);
v1::IndirectProbeReply ToProto(const IndirectProbeResult& result);
v1::ConnectRequest ToConnectRequest(const LinkOffer& offer);
v1::ConnectReply ToConnectReply(const LinkOffer& offer);
// With protocol_version set to ours.
v1::SchemaRequest ToProto(const SchemaQuery& query);
v1::SchemaPart ToProto(const SchemaPart& part);

absl::StatusOr<NodeInfo> FromProto(const v1::NodeInfo& proto);
absl::StatusOr<RunConfig> FromProto(const v1::RunConfig& proto);
absl::StatusOr<FoundingRecord> FromProto(const v1::FoundingRecord& proto);
// Also checks that replica_id is the one of (run_id, name).
absl::StatusOr<LinkShare> FromProto(const v1::LinkShare& proto);
absl::StatusOr<Attendance> FromProto(const v1::Attendance& proto);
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
// The run_id of the request.
absl::StatusOr<std::string> RunIdFromProto(const v1::BlobRequest& proto);
absl::StatusOr<std::string> BlobFromProto(const v1::BlobReply& proto);

}  // namespace weightmesh
