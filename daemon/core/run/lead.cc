// Decides whose weights count when the replicas of a run have different histories, as after a
// restart or a partition. Only weights that descend from the same initial model may be averaged,
// and a *lineage* is the id of such a family.
//
// The lineage of the replica with the highest training step *leads*, and the others must take its
// weights. A trainer that attaches later replaces the lead only if it has really trained more. A
// replica is *ahead* if it has trained on while the run waited in an exact average, and then its
// step does not count.
#include "daemon/core/run/lead.h"

#include <algorithm>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// Whether the member is a *holder*: it has a lineage, takes part in the run, and can be reached.
bool Holds(const Member& member, IsReachableMember is_reachable) {
  return member.info.record.lineage != 0 && TakesPart(member.info.state) && is_reachable(member);
}

}  // namespace

Lead FindLead(const Run& run, IsReachableMember is_reachable) {
  Lead lead;
  // Find the holder with the highest step. The lower lineage breaks a tie.
  for (const auto& [replica, member] : run.members()) {
    StepRecord record = member.info.record;
    if (member.info.attendance.is_ahead) record.step = 0;
    const bool leads = lead.lineage == 0 || record.step > lead.step ||
                       (record.step == lead.step && record.lineage < lead.lineage);
    if (leads && Holds(member, is_reachable)) {
      lead = {.lineage = record.lineage, .step = record.step};
    }
  }
  // Count the holders of its lineage, as this daemon sees them and as their own daemons do.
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
    // A member that has already published `round` or a later one counts with its step before that.
    if (round != kNoRound && record.round >= Value(round)) record.step = record.previous_step;
    largest.Raise(record);
  }
  return largest;
}

// The ids up to kOwnLineage are reserved.
uint64_t NewLineage(uint64_t first, uint64_t second) {
  return std::max(kOwnLineage + 1, Hash64({first, second}));
}

// A replica that was cut off steps faster, because it waits for nobody. So its higher step does not
// count against two or more replicas of its lineage that have gone on together.
bool Outranks(const Newcomer& newcomer, const Lead& lead) {
  const bool others_went_on = newcomer.lineage == lead.lineage &&
                              std::max(lead.holders, lead.reported_holders) >= 2 &&
                              lead.step >= newcomer.shared_step;
  return newcomer.step > lead.step && !others_went_on;
}

}  // namespace weightmesh
