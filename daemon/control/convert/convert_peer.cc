// Messages between daemons: the checks of what a peer has sent. peer_maps.h lists the fields.
#include "daemon/control/convert/convert_peer.h"

#include <algorithm>
#include <cmath>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/flat_hash_set.h"
#include "daemon/control/base/address.h"
#include "daemon/control/convert/peer_maps.h"
#include "daemon/core/run/view.h"

namespace weightmesh {
namespace {

absl::Status ReadFounders(const v1::RunState& proto, RunState* run) {
  if (absl::Status s = CheckCount("founders", proto.founders_size(), kFoundersMax); !s.ok()) {
    return s;
  }
  const bool has_digest = proto.founders_digest() != 0;
  if (run->started != (!proto.founders().empty() || has_digest)) {
    return Wrong("started is ", run->started ? "true" : "false", " with ", proto.founders_size(),
                 " founders and ", has_digest ? "a" : "no", " digest of them");
  }
  if (has_digest && !proto.founders().empty()) {
    return Wrong("founders are given, and founders_digest as well");
  }
  absl::flat_hash_set<ReplicaId> seen;
  for (int k = 0; k < proto.founders_size(); ++k) {
    absl::StatusOr<ReplicaId> id = NonZeroId<ReplicaId>("replica_id", proto.founders(k));
    if (!id.ok()) return Within(id.status(), "founders[", k, "]");
    if (!seen.insert(*id).second) {
      return Wrong("founders[", k, "]: ", id->ToString(), " is listed twice");
    }
    run->founders.push_back(*id);
  }
  run->founders_digest = has_digest     ? proto.founders_digest()
                         : run->started ? ViewDigest(run->founders)
                                        : 0;
  return absl::OkStatus();
}

// Adds a replica whose row could not be understood, so that only its replica_id is known.
void SkipReplica(const ReplicaId& replica, const absl::Status& why, RunState* run) {
  if (run->unread.empty()) run->unread_reason = std::string(why.message());
  run->unread.push_back(replica);
}

absl::Status ReadReplicas(const v1::RunState& proto, RunState* run) {
  if (absl::Status s = CheckCount("replicas", proto.replicas_size(), kReplicasPerSenderMax);
      !s.ok()) {
    return s;
  }
  const absl::flat_hash_set<ReplicaId> founders(run->founders.begin(), run->founders.end());
  absl::flat_hash_set<ReplicaId> seen;
  for (int k = 0; k < proto.replicas_size(); ++k) {
    const auto id = NonZeroId<ReplicaId>("replica_id", proto.replicas(k).replica_id());
    if (!id.ok()) return Within(id.status(), "replicas[", k, "]");
    if (!seen.insert(*id).second) {
      return Wrong("replicas[", k, "]: ", id->ToString(), " is listed twice");
    }
    absl::StatusOr<ReplicaInfo> replica = FromProto(proto.replicas(k), run->run_id);
    if (!replica.ok()) {
      SkipReplica(*id, Within(replica.status(), "replicas[", k, "]"), run);
      continue;
    }
    const bool joined =
        replica->state == ReplicaState::kJoining || replica->active_from != kNoRound;
    if (!founders.empty() && !joined && !founders.contains(replica->replica_id)) {
      return Wrong("replicas[", k, "]: ", replica->replica_id.ToString(),
                   " is not among the founders of a run that has started, and has not joined");
    }
    run->replicas.push_back(*std::move(replica));
  }
  return absl::OkStatus();
}

absl::Status ReadGone(const v1::RunState& proto, RunState* run) {
  if (absl::Status s = CheckCount("gone", proto.gone_size(), kReplicasPerRunMax); !s.ok()) return s;
  if (proto.gone_size() > 0 && !run->started) return Wrong("gone is given, and started is false");
  absl::flat_hash_set<ReplicaId> seen;
  for (int k = 0; k < proto.gone_size(); ++k) {
    const auto id = NonZeroId<ReplicaId>("replica_id", proto.gone(k).replica_id());
    if (!id.ok()) return Within(id.status(), "gone[", k, "]");
    if (!seen.insert(*id).second) {
      return Wrong("gone[", k, "]: ", id->ToString(), " is listed twice");
    }
    absl::StatusOr<ReplicaInfo> replica = FromProto(proto.gone(k), run->run_id);
    if (replica.ok() && IsLive(replica->state)) {
      replica = Wrong("state is ", ReplicaStateName(replica->state), "; it must be left or dead");
    }
    if (!replica.ok()) {
      SkipReplica(*id, Within(replica.status(), "gone[", k, "]"), run);
      continue;
    }
    run->gone.push_back(*std::move(replica));
  }
  return absl::OkStatus();
}

absl::Status CheckUpdate(const swim::MemberUpdate& update) {
  absl::Status status = CheckCount("accusers", update.accusers.size(), swim::kAccusersMax);
  if (update.record.size() > kRecordBytesMax) {
    status.Update(Wrong("record has ", update.record.size(), " bytes; at most ", kRecordBytesMax,
                        " are allowed"));
  }
  // News about a node may come without its address.
  if (!update.node.control_address.empty()) status.Update(CheckNode("node", update.node));
  if (update.node.node_id.IsZero()) status.Update(Wrong("node: node_id is missing or zero"));
  if (update.node.session == 0) status.Update(Wrong("node: session is missing or zero"));
  if (std::ranges::any_of(update.accusers, &NodeId::IsZero))
    status.Update(Wrong("accusers is missing or zero"));
  return status;
}

absl::Status CheckNode(const NodeInfo& node) {
  if (node.node_id.IsZero()) return Wrong("node_id is missing or zero");
  if (node.session == 0) return Wrong("session is missing or zero");
  absl::Status status = CheckText("control_address", node.control_address, kControlAddressBytesMax);
  status.Update(CheckText("version", node.version, kVersionBytesMax));
  if (!status.ok()) return status;
  const absl::StatusOr<HostPort> address = ParseHostPort(node.control_address);
  if (!address.ok()) return Within(address.status(), "control_address");
  if (address->port != 0) return absl::OkStatus();
  return Wrong("control_address is \"", node.control_address, "\"; nobody listens on port 0");
}

template <typename T>
absl::StatusOr<T> IfOk(const absl::Status& status, T value) {
  return status.ok() ? absl::StatusOr<T>(std::move(value)) : status;
}

}  // namespace

v1::NodeInfo ToProto(const NodeInfo& node) { return Encode<v1::NodeInfo>(node); }
v1::RunConfig ToProto(const RunConfig& config) { return Encode<v1::RunConfig>(config); }
v1::FoundingRecord ToProto(const FoundingRecord& record) {
  return Encode<v1::FoundingRecord>(record);
}
v1::JobRecord ToProto(const JobRecord& record) { return Encode<v1::JobRecord>(record); }
v1::JobState ToProto(const JobState& state) { return Encode<v1::JobState>(state); }
v1::SteeringRecord ToProto(const SteeringRecord& record) {
  return Encode<v1::SteeringRecord>(record);
}
v1::ReplicaInfo ToProto(const ReplicaInfo& replica) { return Encode<v1::ReplicaInfo>(replica); }
v1::SyncMessage ToProto(const SyncMessage& message) { return Encode<v1::SyncMessage>(message); }
v1::GossipMessage ToProto(const swim::Message& message) {
  return Encode<v1::GossipMessage>(message);
}
v1::IndirectProbeRequest ToProto(const IndirectProbeQuery& query) {
  return Encode<v1::IndirectProbeRequest>(query);
}
v1::IndirectProbeReply ToProto(const IndirectProbeResult& result) {
  return Encode<v1::IndirectProbeReply>(result);
}
v1::SchemaRequest ToProto(const SchemaQuery& query) { return Encode<v1::SchemaRequest>(query); }
v1::SchemaPart ToProto(const SchemaPart& part) { return Encode<v1::SchemaPart>(part); }

JobRecord FromProto(const v1::JobRecord& proto) { return Decode<JobRecord>(proto); }
Launch FromProto(const v1::Launch& proto) { return Decode<Launch>(proto); }

SteeringRecord FromProto(const v1::SteeringRecord& proto) {
  auto record = Decode<SteeringRecord>(proto);
  for (auto&& [trainer, row] : std::views::zip(record.trainers, proto.trainers())) {
    if (row.status().is_weights_only()) trainer.status.resume_step = row.status().resume_step();
  }
  std::erase_if(record.orders, [](const Order& order) { return order.kind == OrderKind{}; });
  // A trainer has waited for the script's next checkpoint up to the age `prolonged`.
  for (Order& order : record.orders) order.prolonged = std::min(order.prolonged, order.age);
  // The highest version of an eviction wins. One near the end of the range could never be
  // overruled.
  for (const v1::Eviction& row : proto.evictions()) {
    if (row.version() <= kEvictionVersionMax && record.evictions.size() < kEvictionsMax)
      record.evictions.push_back(Decode<Eviction>(row));
  }
  return record;
}

absl::Status CheckNode(absl::string_view field, const NodeInfo& node) {
  const absl::Status status = CheckNode(node);
  return status.ok() ? status : Within(status, field);
}

absl::StatusOr<NodeInfo> FromProto(const v1::NodeInfo& proto) {
  const auto node = Decode<NodeInfo>(proto);
  return IfOk(CheckNode(node), node);
}

absl::StatusOr<RunConfig> FromProto(const v1::RunConfig& proto) {
  absl::Status status =
      CheckEnum("RunConfig.schedule", proto.schedule(), ScheduleKind::kExponential);
  status.Update(CheckEnum("RunConfig.mode", proto.mode(), Mode::kAsync));
  status.Update(CheckEnum("RunConfig.wire", proto.wire(), WireFormat::kMod4));
  status.Update(CheckEnum("RunConfig.engine", proto.engine(), attach::Engine::kGlobal));
  const auto config = Decode<RunConfig>(proto);
  status.Update(ValidateRunConfig(config));
  return IfOk(status, config);
}

absl::StatusOr<FoundingRecord> FromProto(const v1::FoundingRecord& proto) {
  auto record = Decode<FoundingRecord>(proto);
  absl::StatusOr<RunConfig> config = FromProto(proto.config());
  if (!config.ok()) return config.status();
  record.config = *config;
  if (record.schema_digest.IsZero()) return Wrong("schema_digest is missing or zero");
  if (record.segments < 1 || record.segments > kSegmentsPerRunMax) {
    return Wrong("segments is ", record.segments, "; it must be between 1 and ",
                 kSegmentsPerRunMax);
  }
  if (record.parameters < record.segments) {
    return Wrong("parameters is ", record.parameters, ", less than the ", record.segments,
                 " segments");
  }
  return IfOk(CheckRound("start_round", proto.start_round(), kStartRoundMax), record);
}

absl::StatusOr<ReplicaInfo> FromProto(const v1::ReplicaInfo& proto, absl::string_view run_id) {
  absl::Status status = NonZeroId<ReplicaId>("replica_id", proto.replica_id()).status();
  status.Update(CheckText("name", proto.name(), kReplicaNameInSyncBytesMax));
  status.Update(CheckEnum("state", proto.state(), ReplicaState::kDraining));
  status.Update(CheckRound("weights_tag", proto.weights_tag(), kRoundMax));
  if (!proto.site().empty()) status.Update(CheckText("site", proto.site(), kSiteBytesMax));
  auto replica = Decode<ReplicaInfo>(proto, &status);
  if (!status.ok()) return status;
  if (replica.replica_id != MakeReplicaId(run_id, replica.name)) {
    return Wrong("replica_id ", replica.replica_id.ToString(), " is not that of \"", replica.name,
                 "\" in run \"", run_id, "\"");
  }
  if (std::max(replica.share.halvings, replica.share.halvings_before) > kHalvingsMax)
    return Wrong("a share has more than ", kHalvingsMax, " halvings");
  std::copy_n(proto.marks().begin(), std::min<size_t>(proto.marks_size(), kMarks),
              replica.record.marks.begin());
  Attendance& attendance = replica.attendance;
  if (!replica.record.IsInRange() ||
      std::max({replica.first_step, attendance.agreed_step, attendance.call.step,
                attendance.call.attempt}) > kStepMax) {
    return Wrong("a step or an attempt of a consensus is above ", kStepMax);
  }
  if (attendance.time_to_stop > kRunAgeMax) attendance.time_to_stop = absl::InfiniteDuration();
  replica.pace.sources = replica.pace.sources.substr(0, kPaceSourcesMax);
  replica.consensus_distance = ClampDistance(replica.consensus_distance);
  for (const v1::ReportedNumber& scalar : proto.scalars()) {
    AddScalar(scalar.name(), scalar.value(), &replica.scalars);
  }
  return replica;
}

absl::StatusOr<RunState> FromProto(const v1::RunState& proto) {
  absl::Status status = CheckText("run_id", proto.run_id(), kRunIdInSyncBytesMax);
  auto run = Decode<RunState>(proto, &status);
  if (!status.ok()) return status;
  absl::StatusOr<FoundingRecord> founding = FromProto(proto.founding());
  if (!founding.ok()) return Within(founding.status(), "founding");
  run.founding = *founding;
  run.ended &= run.started;
  run.crowded &= !run.started;
  if (!run.started || !run.founding.config.counts_steps) run.origin = 0;
  if (run.round_time > kRoundTimeMax) {
    return Wrong("round_time_us is ", proto.round_time_us(), "; it must be at most ",
                 absl::ToInt64Microseconds(kRoundTimeMax));
  }
  status = ReadFounders(proto, &run);
  if (status.ok()) status = ReadReplicas(proto, &run);
  if (status.ok()) status = ReadGone(proto, &run);
  return IfOk(status, std::move(run));
}

absl::StatusOr<SyncMessage> FromProto(const v1::SyncMessage& proto) {
  auto message = Decode<SyncMessage>(proto);
  if (absl::Status self = CheckNode("SyncMessage.self", message.self); !self.ok()) return self;
  message.steering = FromProto(proto.steering());
  std::erase_if(message.transfers, [](const TransferMember& member) {
    return !member.differences.IsValid() || member.name.size() > transfer::kTextBytesMax ||
           !IsCleanText(member.name);
  });
  absl::Status count = CheckCount("SyncMessage.runs", proto.runs_size(), kRunsPerSyncMax);
  if (!count.ok()) return count;
  absl::flat_hash_set<absl::string_view> seen;
  for (int k = 0; k < proto.runs_size(); ++k) {
    const std::string& run_id = proto.runs(k).run_id();
    absl::StatusOr<RunState> run = FromProto(proto.runs(k));
    if (!seen.insert(run_id).second) run = Wrong("it is listed twice");
    const absl::string_view reason = run.ok() ? run->unread_reason : run.status().message();
    if (!reason.empty()) {
      message.unread.push_back({CleanText(run_id, kRunIdInSyncBytesMax), std::string(reason)});
    }
    if (run.ok()) message.runs.push_back(*std::move(run));
  }
  return message;
}

absl::StatusOr<swim::Message> FromProto(const v1::GossipMessage& proto) {
  auto message = Decode<swim::Message>(proto);
  absl::Status status = CheckNode("GossipMessage.self", message.from);
  status.Update(CheckCount("GossipMessage.updates", proto.updates_size(), kUpdatesMax));
  if (!status.ok()) return status;
  for (int k = 0; k < proto.updates_size(); ++k) {
    auto update = Decode<swim::MemberUpdate>(proto.updates(k));
    status = CheckEnum("state", proto.updates(k).state(), swim::MemberState::kLeft);
    status.Update(CheckUpdate(update));
    if (update.node.control_address.empty()) update.node.version.clear();
    if (status.ok()) {
      message.updates.push_back(std::move(update));
    } else if (message.unread.empty()) {
      message.unread = absl::StrCat("updates[", k, "]: ", status.message());
    }
  }
  return message;
}

absl::StatusOr<IndirectProbeQuery> FromProto(const v1::IndirectProbeRequest& proto) {
  auto query = Decode<IndirectProbeQuery>(proto);
  absl::StatusOr<swim::Message> message = FromProto(proto.message());
  if (!message.ok()) return Within(message.status(), "IndirectProbeRequest");
  query.message = *std::move(message);
  return IfOk(CheckNode("IndirectProbeRequest.target", query.target), query);
}

absl::StatusOr<IndirectProbeResult> FromProto(const v1::IndirectProbeReply& proto) {
  absl::StatusOr<swim::Message> message = FromProto(proto.message());
  if (!message.ok()) return Within(message.status(), "IndirectProbeReply");
  return IndirectProbeResult{*std::move(message), proto.ack()};
}

absl::StatusOr<SchemaQuery> FromProto(const v1::SchemaRequest& proto) {
  const auto query = Decode<SchemaQuery>(proto);
  absl::Status status = CheckNode("SchemaRequest.self", query.self);
  status.Update(CheckText("SchemaRequest: run_id", query.run_id, kRunIdInSyncBytesMax));
  return IfOk(status, query);
}

absl::StatusOr<SchemaPart> FromProto(const v1::SchemaPart& proto) {
  for (int k = 0; k < proto.tensors_size(); ++k) {
    const v1::SchemaTensor& row = proto.tensors(k);
    absl::Status status =
        CheckEnum("data_type", static_cast<int>(row.data_type()), attach::DataType::kFp32);
    status.Update(CheckEnum("kind", static_cast<int>(row.kind()), attach::TensorKind::kStatistic));
    if (!status.ok()) return Wrong("SchemaPart.tensors[", k, "].", status.message());
  }
  return Decode<SchemaPart>(proto);
}

absl::StatusOr<std::string> RunIdFromProto(const v1::BlobRequest& proto) {
  absl::Status status = CheckNode("BlobRequest.self", Decode<NodeInfo>(proto.self()));
  status.Update(CheckText("BlobRequest: run_id", proto.run_id(), kRunIdInSyncBytesMax));
  return IfOk(status, proto.run_id());
}

absl::StatusOr<std::string> BlobFromProto(const v1::BlobReply& proto) {
  if (proto.blob().size() > attach::kBlobBytesMax) {
    return Wrong("BlobReply.blob has ", proto.blob().size(), " bytes; at most ",
                 attach::kBlobBytesMax);
  }
  return proto.blob();
}

}  // namespace weightmesh
