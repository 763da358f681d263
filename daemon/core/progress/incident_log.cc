// Accumulates a run's bottlenecks over time, for the summary at its end (incident_log.h). Findings
// of one kind about one machine count as one incident, however often they come and go.
#include "daemon/core/progress/incident_log.h"

#include <algorithm>
#include <functional>

namespace weightmesh {
namespace {

// One slow step stays in the figures for ten seconds, and is no incident.
constexpr double kIncidentSecondsMin = 15;
// Nor is the sum of such steps in a long run.
constexpr double kIncidentShareMin = 0.02;
// The figures fade over so many findings after their cause is gone. A past incident keeps those
// from before.
constexpr size_t kFadingFindings = 12;

}  // namespace

void IncidentLog::Add(const std::vector<Bottleneck>& found, double seconds) {
  seconds_ += seconds;
  if (found.front().kind != Bottleneck::kUnknown) main_seconds_[found.front().kind] += seconds;
  for (Incident& incident : incidents_) incident.is_current = false;
  for (const Bottleneck& each : found) {
    auto known = std::ranges::find_if(incidents_, [&each](const Incident& incident) {
      const Bottleneck& old = incident.bottleneck;
      return old.kind == each.kind && old.node == each.node && old.is_stall == each.is_stall;
    });
    if (known == incidents_.end()) {
      if (incidents_.size() == kIncidentsKeptMax) incidents_.pop_back();
      known = incidents_.emplace(incidents_.end());
    }
    // A slow link looks harmless between two evaluations. The finding with the waits must stay.
    if (each.is_awaited || !known->bottleneck.is_awaited) {
      if (each.is_awaited != known->bottleneck.is_awaited || each.is_stall) known->recent.clear();
      if (known->recent.size() == kFadingFindings) known->recent.pop_front();
      known->recent.push_back(each);
      known->bottleneck = each;
    }
    if (!known->is_current) known->seconds += seconds;
    known->is_current = true;
  }
  for (Entry& entry : incidents_) {
    if (entry.is_current || entry.recent.empty()) continue;
    entry.bottleneck = entry.recent.front();
    entry.recent.clear();
  }
  std::ranges::stable_sort(incidents_, std::greater(), &Incident::seconds);
}

Bottleneck IncidentLog::Usual() const {
  const auto kind = std::ranges::max_element(main_seconds_) - main_seconds_.begin();
  for (const Incident& incident : incidents_) {
    if (incident.bottleneck.kind == kind) return incident.bottleneck;
  }
  return {};
}

std::vector<Incident> IncidentLog::List() const {
  std::vector<Incident> listed;
  for (const Incident& incident : incidents_) {
    const Bottleneck& found = incident.bottleneck;
    const bool has_lasted =
        incident.seconds >= std::max(kIncidentSecondsMin, kIncidentShareMin * seconds_);
    const bool matters = has_lasted || (found.is_stall && found.is_awaited);
    if (matters && !found.machine.empty() && listed.size() < kIncidentsListedMax)
      listed.push_back(incident);
  }
  return listed;
}

}  // namespace weightmesh
