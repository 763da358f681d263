// Counts how much of its run this node can still reach after machines were lost (quorum.h). For
// each group that was lost together, it compares the survivors with the lost members, who may train
// on behind a partition. A minority's model is not the run's.
#include "daemon/core/run/quorum.h"

#include <algorithm>

namespace weightmesh {
namespace {

// A daemon that came after the loss does not know its time, and leaves it to the others.
bool WasLost(const Member& member) {
  return member.host_gone && IsInRun(member) && member.gone_at != absl::InfinitePast();
}

Round LastKnownRound(const ReplicaInfo& info) {
  return std::max({info.active_from, info.published_round, Round{info.record.round}});
}

// Counts the members that have outlasted `lost` as holders, and those lost with it as the other
// side.
Census CountSides(const Run& run, const Member& lost) {
  const Round last = LastKnownRound(lost.info);
  Census census = {0, 0};
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    const bool has_met = info.active_from <= last && lost.info.active_from <= LastKnownRound(info);
    bool is_here = true;
    if (WasLost(member)) {
      if (!has_met || member.gone_at < lost.gone_at - kLostTogether) continue;
      is_here = member.gone_at > lost.gone_at + kLostTogether;
    } else if (!IsPresent(member)) {
      if (!has_met || LastKnownRound(info) <= last) continue;
    }
    census.holders += is_here ? 1 : 0;
    ++census.replicas;
  }
  return census;
}

}  // namespace

Census CountSurvivors(const Run& run) {
  Census worst;
  for (const auto& [replica, member] : run.members()) {
    if (WasLost(member)) worst = Worse(worst, CountSides(run, member));
  }
  return worst;
}

}  // namespace weightmesh
