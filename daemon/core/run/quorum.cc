// Counts the members on both sides of each loss.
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

// Whether the members that have outlasted `lost` outvote those that were lost with it.
bool Outvotes(const Run& run, const Member& lost) {
  const Round last = LastKnownRound(lost.info);
  int surplus = 0;
  const Member* lowest = &lost;
  bool has_lowest = false;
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
    surplus += is_here ? 1 : -1;
    if (info.name >= lowest->info.name) continue;
    lowest = &member;
    has_lowest = is_here;
  }
  return surplus > 0 || (surplus == 0 && has_lowest);
}

}  // namespace

bool HasQuorum(const Run& run) {
  return std::all_of(run.members().begin(), run.members().end(), [&run](const auto& entry) {
    return !WasLost(entry.second) || Outvotes(run, entry.second);
  });
}

}  // namespace weightmesh
