// Converts topology, runs, schedules, links and configuration for MeshService.
#include "daemon/control/mesh/convert_mesh.h"

#include <algorithm>
#include <numeric>
#include <string>

#include "absl/container/flat_hash_map.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/convert_steering.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {
namespace {

constexpr size_t kRunsNamedMax = 16;

uint64_t WholeMilliseconds(absl::Duration duration) {
  return std::max<int64_t>(0, absl::ToInt64Milliseconds(duration));
}

v1::NodeDetails Details(const NodeInfo& node) {
  v1::NodeDetails proto;
  proto.set_node_id(IdText(node.node_id));
  proto.set_session(absl::StrCat(absl::Hex(node.session, absl::kZeroPad16)));
  proto.set_control_address(node.control_address);
  proto.set_version(node.version);
  return proto;
}

v1::ReplicaDetails Details(const ReplicaInfo& replica) {
  v1::ReplicaDetails proto;
  proto.set_replica_id(IdText(replica.replica_id));
  SetAllButId(replica, &proto);
  return proto;
}

v1::FoundingDetails Details(const FoundingRecord& founding) {
  v1::FoundingDetails proto;
  *proto.mutable_config() = ToProto(founding.config);
  proto.set_schema_digest(IdText(founding.schema_digest));
  proto.set_weights_digest(IdText(founding.weights_digest));
  proto.set_start_round(Value(founding.start_round));
  proto.set_parameters(founding.parameters);
  proto.set_segments(founding.segments);
  return proto;
}

template <typename Counts>
uint64_t Sum(const Counts& counts) {
  return std::accumulate(counts.begin(), counts.end(), uint64_t{0});
}

v1::DerivedTimes TimesToProto(const RunSnapshot& run) {
  v1::DerivedTimes proto;
  proto.set_run_id(run.run_id);
  proto.set_round_deadline_ms(absl::ToDoubleMilliseconds(run.times.round_deadline));
  proto.set_probe_timeout_ms(absl::ToDoubleMilliseconds(run.times.probe_timeout));
  proto.set_overlap_grace_ms(absl::ToDoubleMilliseconds(run.times.overlap_grace));
  proto.set_publish_wait_ms(absl::ToDoubleMilliseconds(run.times.publish_wait));
  return proto;
}

v1::Link LinkToProto(const LinkSnapshot& link) {
  v1::Link proto;
  proto.set_node_id(IdText(link.peer.node_id));
  proto.set_control_address(link.peer.control_address);
  const LinkStatistics& statistics = link.statistics;
  proto.set_bytes_received(statistics.bytes_received);
  proto.set_bytes_sent(statistics.bytes_sent);
  proto.set_pulls_landed(statistics.pulls_landed);
  proto.set_sends_ended(statistics.sends_ended);
  proto.set_failures(statistics.failures);
  proto.set_requests_refused(Sum(statistics.requests_refused));
  proto.set_cuts(statistics.cuts);
  *proto.mutable_pull_time_us() = ToProto(statistics.pull_time_us);
  // The pull of an empty round is open while it waits for its source, and nothing moves meanwhile.
  if (2 * statistics.datagram_bytes_sent > statistics.bytes_sent) {
    proto.set_goodput_bytes_per_second(statistics.outbound.rate());
  } else if (statistics.busy_us > 0) {
    proto.set_goodput_bytes_per_second(1e6 * static_cast<double>(statistics.bytes_received) /
                                       static_cast<double>(statistics.busy_us));
  }
  return proto;
}

void FillNode(const NodeSnapshot& node, v1::Node* row) {
  *row->mutable_info() = Details(node.info);
  row->set_reachable(node.reachable);
  row->set_unreachable_reason(CleanText(node.unreachable_reason, kReasonBytesMax));
  row->set_silent_ms(WholeMilliseconds(node.silent));
  row->set_host_name(node.host_name);
  row->set_readiness(static_cast<v1::Readiness>(node.readiness));
  row->set_is_evicted(node.is_evicted);
}

void FillReplica(const ReplicaSnapshot& replica, v1::Replica* row) {
  row->set_run_id(replica.run_id);
  *row->mutable_info() = Details(replica.info);
  row->set_node_id(IdText(replica.node));
  row->set_rank(replica.rank);
  row->set_reachable(replica.reachable);
  row->set_sites_ignored_reason(replica.sites_ignored_reason);
  row->set_share_period(replica.share_period);
  row->set_share_reason(replica.share_reason);
  if (replica.trainer != TrainerStatus{}) *row->mutable_trainer() = ToProto(replica.trainer);
}

}  // namespace

v1::Topology ToProto(const TopologySnapshot& topology) {
  v1::Topology proto;
  proto.set_self(IdText(topology.self));
  for (const NodeSnapshot& node : topology.nodes) FillNode(node, proto.add_nodes());
  for (const ReplicaSnapshot& replica : topology.replicas) {
    FillReplica(replica, proto.add_replicas());
  }
  return proto;
}

v1::EventList ToProto(const EventsReport& report) {
  v1::EventList proto;
  for (const MeshEvent& event : report.events) {
    v1::Event& row = *proto.add_events();
    row.set_sequence(event.sequence);
    row.set_time_ms(static_cast<uint64_t>(absl::ToUnixMillis(event.at)));
    row.set_warning(event.warning);
    row.set_text(event.text);
  }
  proto.set_events_lost(report.lost);
  proto.set_last_sequence(report.last_sequence);
  return proto;
}

v1::DrainReply ToDrainReply(const std::vector<ReplicaSnapshot>& leaving) {
  v1::DrainReply proto;
  for (const ReplicaSnapshot& replica : leaving) FillReplica(replica, proto.add_replicas());
  return proto;
}

v1::TopologyChange ToProto(const TopologyChange& change) {
  v1::TopologyChange proto;
  for (const NodeSnapshot& node : change.nodes) FillNode(node, proto.add_nodes());
  for (const NodeId& node : change.nodes_removed) proto.add_nodes_removed(IdText(node));
  for (const ReplicaSnapshot& replica : change.replicas) {
    FillReplica(replica, proto.add_replicas());
  }
  for (const ReplicaKey& key : change.replicas_removed) {
    v1::ReplicaKey* row = proto.add_replicas_removed();
    row->set_run_id(key.run_id);
    row->set_replica_id(IdText(key.replica_id));
  }
  return proto;
}

v1::ScheduleTable ToProto(const ScheduleSnapshot& table, absl::string_view run_id,
                          SegmentId segment) {
  v1::ScheduleTable proto;
  proto.set_run_id(std::string(run_id));
  proto.set_round(Value(table.round));
  proto.set_segment(Value(segment));
  proto.set_schedule(static_cast<v1::Schedule>(table.schedule));
  for (const AssignmentSnapshot& assignment : table.assignments) {
    v1::Assignment* row = proto.add_assignments();
    row->set_reader(IdText(assignment.reader));
    row->set_reader_name(assignment.reader_name);
    row->set_source(IdText(assignment.source));
    row->set_source_name(assignment.source_name);
  }
  return proto;
}

v1::RunList ToProto(const std::vector<RunSnapshot>& runs) {
  v1::RunList proto;
  for (const RunSnapshot& run : runs) {
    v1::Run* row = proto.add_runs();
    row->set_run_id(run.run_id);
    *row->mutable_founding() = Details(run.founding);
    row->set_has_global_model(run.founding.config.has_global_model());
    row->set_started(run.started);
    row->set_phase(static_cast<v1::RunPhase>(run.phase));
    row->set_newest_round(Value(run.newest_round));
    row->set_replicas(run.replicas);
    row->set_local_replicas(run.local_replicas);
    row->set_live_replicas(run.live_replicas);
  }
  return proto;
}

v1::LinkList ToProto(const LinksReport& report) {
  absl::flat_hash_map<NodeId, const PathReport*> paths;
  for (const PathReport& path : report.paths) paths[path.peer] = &path;
  v1::LinkList proto;
  proto.set_control_calls(report.control_calls);
  proto.set_control_bytes_sent(report.control_bytes_sent);
  proto.set_control_bytes_received(report.control_bytes_received);
  proto.set_unused_rdma(report.unused_rdma);
  for (const LinkSnapshot& link : report.links) {
    v1::Link* row = proto.add_links();
    *row = LinkToProto(link);
    const auto refused = report.frames_refused.find(link.peer.node_id);
    if (refused != report.frames_refused.end()) row->set_frames_refused(Sum(refused->second));
    const auto found = paths.find(link.peer.node_id);
    if (found == paths.end()) continue;
    row->set_transport(found->second->transport);
    row->set_device(found->second->device);
    row->set_encrypted(found->second->encrypted);
    row->set_reason(CleanText(found->second->reason, kReasonBytesMax));
  }
  for (const SnapshotPlaceReport& place : report.snapshots) {
    v1::SnapshotPlace* row = proto.add_snapshots();
    row->set_run_id(place.run_id);
    row->set_replica_name(place.replica_name);
    row->set_memory(place.memory);
    row->set_reason(place.reason);
  }
  return proto;
}

v1::EffectiveConfig ToProto(const ConfigReport& report) {
  v1::EffectiveConfig proto;
  *proto.mutable_config() = report.config;
  proto.set_version(report.version);
  for (const auto& [name, value] : report.transport_settings) {
    (*proto.mutable_transport_settings())[name] = value;
  }
  for (const RunSnapshot& run : report.runs) *proto.add_derived_times() = TimesToProto(run);
  proto.set_detection_ms(absl::ToDoubleMilliseconds(report.detection_time));
  return proto;
}

absl::Status UnknownRun(absl::string_view run_id, const std::vector<RunSnapshot>& known) {
  std::string text = absl::StrCat("run \"", CleanText(run_id, kRunIdInSyncBytesMax),
                                  "\" is not known to this daemon; ");
  if (known.empty()) {
    absl::StrAppend(&text, "it knows no run yet: no trainer has attached to it or to its peers");
    return absl::NotFoundError(text);
  }
  absl::StrAppend(&text, "it knows ");
  const size_t named = std::min(known.size(), kRunsNamedMax);
  for (size_t k = 0; k < named; ++k) {
    absl::StrAppend(&text, k == 0 ? "\"" : ", \"", known[k].run_id, "\"");
  }
  if (named < known.size()) absl::StrAppend(&text, " and ", known.size() - named, " more");
  return absl::NotFoundError(text);
}

}  // namespace weightmesh
