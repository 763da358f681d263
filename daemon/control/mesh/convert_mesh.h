// Converts snapshots and reports to the protobuf messages of MeshService; pure, any thread.
//
// Meanings and units of all fields: proto/weightmesh/v1/mesh.proto.
#pragma once

#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "daemon/control/convert/field_map.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/core/messages/topology_change.h"
#include "proto/weightmesh/v1/mesh.pb.h"

namespace weightmesh {

v1::Topology ToProto(const TopologySnapshot& topology);
v1::Topology ToProtoWithTraffic(const TopologySnapshot& topology);
v1::Progress ToProto(const std::vector<RunProgress>& runs, bool with_curve);
v1::TopologyChange ToProto(const TopologyChange& change);
// Leaves out trailing empty buckets.
v1::Histogram ToProto(const Histogram& histogram);
v1::Stats ToProto(const StatsReport& report, bool with_segments);
v1::ScheduleTable ToProto(const ScheduleSnapshot& table, absl::string_view run_id,
                          SegmentId segment);
v1::RunList ToProto(const std::vector<RunSnapshot>& runs);
v1::EventList ToProto(const EventsReport& report);
v1::DrainReply ToDrainReply(const std::vector<ReplicaSnapshot>& leaving);
v1::SaveReply ToSaveReply(const SteerResult& result);
v1::MachineReply ToMachineReply(const SteerResult& result);
// A link without a path report has an empty transport: it is not connected.
v1::LinkList ToProto(const LinksReport& report);
v1::EffectiveConfig ToProto(const ConfigReport& report);

// NotFound that names `run_id` and the known runs.
absl::Status UnknownRun(absl::string_view run_id, const std::vector<RunSnapshot>& known);

}  // namespace weightmesh
