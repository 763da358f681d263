// Accumulates a run's bottlenecks over time, for the summary at its end. About once a second it
// gets the current *findings*, each of which names a kind of bottleneck and perhaps a machine.
// Findings of one kind about one machine count as one *incident*, however often they come and go.
// An incident keeps its total duration, and one finding whose text is shown to the user.
#include "daemon/core/progress/incident_log.h"

#include <algorithm>
#include <functional>

namespace weightmesh {
namespace {

// A shorter incident is not listed. A single slow step stays in the measurements for ten seconds,
// and should not count.
constexpr double kIncidentSecondsMin = 15;
// Nor is one that covers less of the run, because such single steps add up in a long run.
constexpr double kIncidentShareMin = 0.02;
// After its cause is gone, a finding's figures fade over about this many findings. So an incident
// that has ended keeps the text from so many findings before.
constexpr size_t kFadingFindings = 12;

}  // namespace

// Chooses the finding that the user is shown. `is_awaited` says that other machines have waited,
// and `is_stall` that the machine makes no steps at all.
void IncidentLog::Entry::UpdateText(const Bottleneck& finding) {
  // A finding in which others waited is not replaced by one without waits: a slow link looks
  // harmless between two evaluations.
  if (bottleneck.is_awaited && !finding.is_awaited) return;
  if (finding.is_awaited != bottleneck.is_awaited || finding.is_stall) recent.clear();
  if (recent.size() == kFadingFindings) recent.pop_front();
  recent.push_back(finding);
  bottleneck = finding;
}

IncidentLog::Entry& IncidentLog::FindOrAdd(const Bottleneck& finding) {
  const auto known = std::ranges::find_if(incidents_, [&finding](const Incident& incident) {
    const Bottleneck& old = incident.bottleneck;
    return old.kind == finding.kind && old.node == finding.node && old.is_stall == finding.is_stall;
  });
  if (known != incidents_.end()) return *known;
  if (incidents_.size() == kIncidentsKeptMax) incidents_.pop_back();
  return incidents_.emplace_back();
}

// `found` has held for `seconds`. It must not be empty, and has the main finding first.
void IncidentLog::Add(const std::vector<Bottleneck>& found, double seconds) {
  seconds_ += seconds;
  if (found.front().kind != Bottleneck::kUnknown) main_seconds_[found.front().kind] += seconds;
  for (Incident& incident : incidents_) incident.is_current = false;
  for (const Bottleneck& each : found) {
    Entry& entry = FindOrAdd(each);
    entry.UpdateText(each);
    if (!entry.is_current) entry.seconds += seconds;
    entry.is_current = true;
  }
  // An incident that has just ended goes back to its text from before the fading.
  for (Entry& entry : incidents_) {
    if (entry.is_current || entry.recent.empty()) continue;
    entry.bottleneck = entry.recent.front();
    entry.recent.clear();
  }
  std::ranges::stable_sort(incidents_, std::greater(), &Incident::seconds);
}

// The longest incident of the kind that was the main finding for longest.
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
    // A stall that kept the others waiting is listed however short it was.
    const bool matters = has_lasted || (found.is_stall && found.is_awaited);
    if (matters && !found.machine.empty() && listed.size() < kIncidentsListedMax)
      listed.push_back(incident);
  }
  return listed;
}

}  // namespace weightmesh
