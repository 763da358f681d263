// Converts topology, runs, schedules, links and configuration for MeshService.
#include "daemon/control/mesh/convert_mesh.h"

#include <algorithm>
#include <numeric>
#include <string>

#include "absl/container/flat_hash_map.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/mesh/mesh_maps.h"

namespace weightmesh {
namespace {

constexpr size_t kRunsNamedMax = 16;

template <typename Counts>
uint64_t Sum(const Counts& counts) {
  return std::accumulate(counts.begin(), counts.end(), uint64_t{0});
}

v1::Link LinkToProto(const LinkSnapshot& link) {
  const LinkStatistics& statistics = link.statistics;
  auto proto = Encode<v1::Link>(statistics);
  proto.set_node_id(IdText(link.peer.node_id));
  proto.set_control_address(link.peer.control_address);
  proto.set_requests_refused(Sum(statistics.requests_refused));
  // The pull of an empty round is open while it waits for its source, and nothing moves meanwhile.
  if (2 * statistics.datagram_bytes_sent > statistics.bytes_sent) {
    proto.set_goodput_bytes_per_second(statistics.outbound.rate());
  } else if (statistics.busy_us > 0) {
    proto.set_goodput_bytes_per_second(1e6 * static_cast<double>(statistics.bytes_received) /
                                       static_cast<double>(statistics.busy_us));
  }
  return proto;
}

}  // namespace

v1::Topology ToProto(const TopologySnapshot& topology) { return Encode<v1::Topology>(topology); }
v1::TopologyChange ToProto(const TopologyChange& change) {
  return Encode<v1::TopologyChange>(change);
}
v1::SaveReply ToSaveReply(const SteerResult& result) { return Encode<v1::SaveReply>(result); }
v1::MachineReply ToMachineReply(const SteerResult& result) {
  return Encode<v1::MachineReply>(result);
}

// The mesh's topology, with the recent rates between its daemons. Each receiving daemon gets one
// row, which has a rate for each daemon of `topology`, in that order.
v1::Topology ToProtoWithTraffic(const TopologySnapshot& topology) {
  v1::Topology proto = ToProto(topology);
  for (const auto& [reader, rates] : topology.traffic) {
    v1::Traffic& row = *proto.add_traffic();
    row.set_node_id(IdText(reader));
    for (const NodeSnapshot& node : topology.nodes) {
      const auto rate = rates.find(node.info.node_id);
      row.add_bytes_per_second(rate == rates.end() ? 0 : static_cast<float>(rate->second));
    }
  }
  return proto;
}

// The loss curve is large, so it is included only on request.
v1::Progress ToProto(const std::vector<RunProgress>& runs, bool with_curve) {
  v1::Progress proto;
  for (const RunProgress& run : runs) {
    v1::RunProgress& row = *proto.add_runs() = Encode<v1::RunProgress>(run);
    if (run.checkpoint.step == 0) row.clear_checkpoint();
    if (run.samples.finding.empty()) row.clear_samples();
    if (!with_curve) row.clear_curve();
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
  for (const ReplicaSnapshot& replica : leaving)
    *proto.add_replicas() = Encode<v1::Replica>(replica);
  return proto;
}

v1::ScheduleTable ToProto(const ScheduleSnapshot& table, absl::string_view run_id,
                          SegmentId segment) {
  auto proto = Encode<v1::ScheduleTable>(table);
  proto.set_run_id(std::string(run_id));
  proto.set_segment(Value(segment));
  return proto;
}

v1::RunList ToProto(const std::vector<RunSnapshot>& runs) {
  v1::RunList proto;
  for (const RunSnapshot& run : runs) *proto.add_runs() = Encode<v1::Run>(run);
  return proto;
}

v1::LinkList ToProto(const LinksReport& report) {
  absl::flat_hash_map<NodeId, const PathReport*> paths;
  for (const PathReport& path : report.paths) paths[path.peer] = &path;
  auto proto = Encode<v1::LinkList>(report);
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
  return proto;
}

v1::EffectiveConfig ToProto(const ConfigReport& report) {
  v1::EffectiveConfig proto;
  *proto.mutable_config() = report.config;
  proto.set_version(report.version);
  for (const auto& [name, value] : report.transport_settings) {
    (*proto.mutable_transport_settings())[name] = value;
  }
  for (const RunSnapshot& run : report.runs)
    *proto.add_derived_times() = Encode<v1::DerivedTimes>(run);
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
