// Decides whose weights count when the replicas of a run disagree, as after a restart (lead.h). A
// *lineage* identifies weights that were trained together. The lineage with the highest step leads,
// and a newcomer replaces it only if it has really trained more.
#include "daemon/core/run/lead.h"

#include <algorithm>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// Whether the member takes part in the run, can be reached, and has weights of it.
bool Holds(const Member& member, IsReachableMember is_reachable) {
  return member.info.record.lineage != 0 && TakesPart(member.info.state) && is_reachable(member);
}

}  // namespace

Lead FindLead(const Run& run, IsReachableMember is_reachable) {
  Lead lead;
  for (const auto& [replica, member] : run.members()) {
    StepRecord record = member.info.record;
    if (member.info.attendance.is_ahead) record.step = 0;
    const bool leads = lead.lineage == 0 || record.step > lead.step ||
                       (record.step == lead.step && record.lineage < lead.lineage);
    if (leads && Holds(member, is_reachable)) lead = {record.lineage, record.step, 0};
  }
  for (const auto& [replica, member] : run.members()) {
    if (member.info.record.lineage != lead.lineage || !Holds(member, is_reachable)) continue;
    ++lead.holders;
    if (const auto report = run.reports().find(member.node); report != run.reports().end()) {
      lead.reported_holders = std::max(lead.reported_holders, report->second.holders);
    }
  }
  return lead;
}

StepRecord RecordBefore(const Run& run, uint64_t lineage, Round round,
                        IsReachableMember is_reachable) {
  StepRecord largest{lineage};
  for (const auto& [replica, member] : run.members()) {
    StepRecord record = member.info.record;
    if (record.lineage != lineage || !Holds(member, is_reachable)) continue;
    if (member.info.attendance.is_ahead) continue;
    if (round != kNoRound && record.round >= Value(round)) record.step = record.previous_step;
    largest.Raise(record);
  }
  return largest;
}

uint64_t NewLineage(uint64_t first, uint64_t second) {
  return std::max(kOwnLineage + 1, Hash64({first, second}));
}

bool Outranks(const Newcomer& newcomer, const Lead& lead) {
  const bool others_went_on = newcomer.lineage == lead.lineage &&
                              std::max(lead.holders, lead.reported_holders) >= 2 &&
                              lead.step >= newcomer.shared_step;
  return newcomer.step > lead.step && !others_went_on;
}

}  // namespace weightmesh
