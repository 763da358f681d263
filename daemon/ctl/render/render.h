// Answers of the daemon as text for people. Pure.
#pragma once

#include <string>
#include <vector>

#include "proto/weightmesh/v1/mesh.pb.h"

namespace weightmesh::ctl {

std::string RenderProgress(const v1::Progress& progress);
std::string RenderTopology(const v1::Topology& topology);
// A part of that; empty if no daemon reports traffic.
std::string RenderTraffic(const v1::Topology& topology);

struct StatsParts {
  bool sources = false;   // also a row for each replica that was pulled from
  bool segments = false;  // also a row for each segment
};
std::string RenderStats(const v1::Stats& stats, const StatsParts& parts);

// A part of each of those two; empty if no replica keeps a global model.
std::string RenderOwners(const v1::Topology& topology);
std::string RenderOwners(const v1::Stats& stats);
// The end of RenderTopology; empty if no replica names a site.
std::string RenderSites(const v1::Topology& topology);
std::string RenderLinks(const v1::LinkList& links);
// A paragraph on the option that RDMA lacks here, or an empty string.
std::string RenderUnusedRdma(const v1::LinkList& links);
std::string RenderRuns(const v1::RunList& runs);
std::string RenderEvents(const v1::EventList& events);
// One event as a line, with its local time.
std::string RenderEvent(const v1::Event& event);
std::string RenderConfig(const v1::EffectiveConfig& config);
std::string RenderDoctor(const v1::DoctorReport& report);

// The source of each replica for one segment.
std::string RenderSchedule(const v1::ScheduleTable& table);
// The same for several segments of one round: a row for each replica, a column for each segment,
// and the number of the source in each cell. REQUIRES: not empty.
std::string RenderScheduleMatrix(const std::vector<v1::ScheduleTable>& tables);

}  // namespace weightmesh::ctl
