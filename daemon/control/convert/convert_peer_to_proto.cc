// Messages between daemons: the core's form to protobuf.
#include "daemon/control/convert/convert_job.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/convert_steering.h"
#include "daemon/control/convert/convert_transfer.h"
#include "daemon/control/convert/protocol_version.h"

namespace weightmesh {
namespace {

v1::RunState RunToProto(const RunState& run) {
  v1::RunState proto;
  proto.set_run_id(run.run_id);
  *proto.mutable_founding() = ToProto(run.founding);
  proto.set_started(run.started);
  proto.set_ended(run.ended);
  proto.set_crowded(run.crowded);
  proto.set_origin(run.origin);
  proto.set_holders(run.holders);
  for (const ReplicaId& founder : run.founders) *proto.add_founders() = ToProto(founder);
  if (run.founders.empty()) proto.set_founders_digest(run.founders_digest);
  proto.set_waiting_digest(run.waiting_digest);
  proto.set_view_digest(run.view_digest);
  proto.set_newest_round(Value(run.newest_round));
  proto.set_round_time_us(static_cast<uint64_t>(absl::ToInt64Microseconds(run.round_time)));
  proto.set_age_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(run.age)));
  for (const ReplicaInfo& replica : run.replicas) *proto.add_replicas() = ToProto(replica);
  for (const ReplicaInfo& replica : run.gone) *proto.add_gone() = ToProto(replica);
  return proto;
}

v1::MemberUpdate UpdateToProto(const swim::MemberUpdate& update) {
  v1::MemberUpdate proto;
  *proto.mutable_node() = ToProto(update.node);
  proto.set_incarnation(update.incarnation);
  proto.set_state(static_cast<v1::MemberState>(update.state));
  for (const NodeId& accuser : update.accusers) *proto.add_accusers() = ToProto(accuser);
  proto.set_record_version(update.record_version);
  proto.set_record(update.record);
  return proto;
}

}  // namespace

v1::NodeInfo ToProto(const NodeInfo& node) {
  v1::NodeInfo proto;
  *proto.mutable_node_id() = ToProto(node.node_id);
  proto.set_session(node.session);
  proto.set_control_address(node.control_address);
  proto.set_version(node.version);
  return proto;
}

v1::RunConfig ToProto(const RunConfig& config) {
  v1::RunConfig proto;
  proto.set_seed(config.seed);
  proto.set_schedule(static_cast<v1::Schedule>(config.schedule));
  proto.set_mode(static_cast<v1::Mode>(config.mode));
  proto.set_wire(static_cast<v1::WireFormat>(config.wire));
  proto.set_alpha(config.alpha);
  proto.set_round_deadline_ms(absl::ToInt64Milliseconds(config.round_deadline));
  proto.set_replicas_min(config.replicas_min);
  proto.set_staleness_rounds_max(config.staleness_rounds_max);
  proto.set_replicas_max(config.replicas_max);
  if (config.peers != 1) proto.set_peers(config.peers);
  proto.set_counts_steps(config.counts_steps);
  proto.set_settings(config.settings);
  proto.set_is_transfer(config.is_transfer);
  proto.set_fragments(config.fragments);
  return proto;
}

v1::FoundingRecord ToProto(const FoundingRecord& record) {
  v1::FoundingRecord proto;
  *proto.mutable_config() = ToProto(record.config);
  *proto.mutable_schema_digest() = ToProto(record.schema_digest);
  *proto.mutable_weights_digest() = ToProto(record.weights_digest);
  proto.set_start_round(Value(record.start_round));
  proto.set_parameters(record.parameters);
  proto.set_segments(record.segments);
  return proto;
}

v1::LinkShare ToProto(const LinkShare& share) {
  v1::LinkShare proto;
  proto.set_halvings(share.halvings);
  proto.set_halvings_before(share.halvings_before);
  proto.set_peak_rate(share.peak_rate);
  proto.set_mean_rate(share.mean_rate);
  proto.set_receive_rate(share.receive_rate);
  proto.set_send_rate(share.send_rate);
  proto.set_usual_rate(share.usual_rate);
  proto.set_is_too_slow(share.is_too_slow);
  proto.set_from_round(Value(share.from));
  proto.set_measured_from(Value(share.measured_from));
  return proto;
}

v1::ReplicaInfo ToProto(const ReplicaInfo& replica) {
  v1::ReplicaInfo proto;
  *proto.mutable_replica_id() = ToProto(replica.replica_id);
  SetAllButId(replica, &proto);
  proto.set_ready_from(Value(replica.ready_from));
  proto.set_tree_ended_at(Value(replica.tree_ended_at));
  proto.set_gossips_in(Value(replica.gossips_in));
  proto.set_tree_hash(replica.tree_hash);
  proto.set_tree_beats(replica.tree_beats);
  proto.set_weights_tag(replica.weights_tag);
  proto.set_copies(replica.copies);
  proto.set_first_step(replica.first_step);
  proto.set_is_foreign(replica.is_foreign);
  proto.set_is_outdated(replica.is_outdated);
  *proto.mutable_attendance() = ToProto(replica.attendance);
  if (replica.pace != Pace{}) *proto.mutable_pace() = ToProto(replica.pace);
  if (replica.takes_shares) *proto.mutable_share() = ToProto(replica.share);
  proto.set_uniform_from(Value(replica.uniform_from));
  const StepRecord& record = replica.record;
  proto.set_lineage(record.lineage);
  proto.set_step_round(record.round);
  proto.set_previous_step(record.previous_step);
  if (record.lineage != 0) proto.mutable_marks()->Assign(record.marks.begin(), record.marks.end());
  for (const ReportedScalar& scalar : replica.scalars) {
    v1::ReportedNumber* row = proto.add_scalars();
    row->set_name(scalar.name);
    row->set_value(scalar.value);
  }
  return proto;
}

v1::SyncMessage ToProto(const SyncMessage& message) {
  v1::SyncMessage proto;
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_self() = ToProto(message.self);
  proto.set_sequence(message.sequence);
  proto.set_generation(message.generation);
  proto.set_your_generation(message.your_generation);
  *proto.mutable_meant_for() = ToProto(message.meant_for);
  proto.set_uptime_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(message.uptime)));
  proto.set_asks_to_wait(message.hints.asks_to_wait);
  proto.set_relays(message.hints.relays);
  if (message.job.machine != 0) *proto.mutable_job() = ToProto(message.job);
  if (message.steering.readiness != Readiness::kUnknown) {
    *proto.mutable_steering() = ToProto(message.steering);
  }
  *proto.mutable_transfers() = ToProto(message.transfers);
  for (const RunState& run : message.runs) *proto.add_runs() = RunToProto(run);
  return proto;
}

v1::GossipMessage ToProto(const swim::Message& message) {
  v1::GossipMessage proto;
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_self() = ToProto(message.from);
  proto.set_uptime_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(message.uptime)));
  proto.set_generation(message.generation);
  proto.set_incarnation(message.incarnation);
  proto.set_digest(message.digest);
  proto.set_whole(message.whole);
  proto.set_wants_whole(message.wants_whole);
  *proto.mutable_meant_for() = ToProto(message.meant_for);
  for (const swim::MemberUpdate& update : message.updates)
    *proto.add_updates() = UpdateToProto(update);
  return proto;
}

v1::IndirectProbeRequest ToProto(const IndirectProbeQuery& query) {
  v1::IndirectProbeRequest proto;
  *proto.mutable_message() = ToProto(query.message);
  *proto.mutable_target() = ToProto(query.target);
  proto.set_timeout_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(query.timeout)));
  return proto;
}

v1::IndirectProbeReply ToProto(const IndirectProbeResult& result) {
  v1::IndirectProbeReply proto;
  *proto.mutable_message() = ToProto(result.message);
  proto.set_ack(result.ack);
  return proto;
}

v1::SchemaRequest ToProto(const SchemaQuery& query) {
  v1::SchemaRequest proto;
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_self() = ToProto(query.self);
  proto.set_run_id(query.run_id);
  *proto.mutable_schema_digest() = ToProto(query.digest);
  proto.set_first_tensor(query.first_tensor);
  proto.set_first_bound(query.first_bound);
  return proto;
}

v1::SchemaPart ToProto(const SchemaPart& part) {
  v1::SchemaPart proto;
  for (const attach::Tensor& tensor : part.tensors) {
    v1::SchemaTensor& row = *proto.add_tensors();
    row.set_name(tensor.name);
    row.set_data_type(static_cast<uint32_t>(tensor.data_type));
    row.mutable_shape()->Assign(tensor.shape.begin(), tensor.shape.end());
    row.set_kind(static_cast<uint32_t>(tensor.kind));
    row.set_tied_to(tensor.tied_to);
  }
  proto.mutable_segment_bounds()->Assign(part.bounds.begin(), part.bounds.end());
  proto.set_tensors_count(part.tensors_count);
  proto.set_bounds_count(part.bounds_count);
  return proto;
}

}  // namespace weightmesh
