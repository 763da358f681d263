// Counts how much of its run this daemon can still reach after machines were lost. A lost machine
// may be dead, or may train on behind a network partition. Only a side with at least half of the
// replicas may treat its model as the run's.
//
// Replicas that were lost within kLostTogether of each other are assumed to be the other side of
// one partition. Each loss is judged by itself against the replicas of that time, as in dynamic
// voting, and the worst result counts.
#include "daemon/core/run/quorum.h"

#include <algorithm>

namespace weightmesh {
namespace {

// Whether the member's daemon vanished while it was in the run. A daemon that started after the
// loss does not know its time, and leaves the judgement to the others.
bool WasLost(const Member& member) {
  return member.host_gone && IsInRun(member) && member.gone_at != absl::InfinitePast();
}

// The latest gossip round in which the replica is known to have been in the run.
Round LastKnownRound(const ReplicaInfo& info) {
  return std::max({info.active_from, info.published_round, Round{info.record.round}});
}

// Counts both sides of the loss of `lost`. `holders` are the members that outlasted it, and
// `replicas` are those plus the members lost with it. Members that were gone earlier do not count.
Census CountSides(const Run& run, const Member& lost) {
  const Round last = LastKnownRound(lost.info);
  Census census = {.holders = 0, .replicas = 0};
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    // Whether both were in the run in some round.
    const bool overlaps = info.active_from <= last && lost.info.active_from <= LastKnownRound(info);
    bool has_survived = true;
    if (WasLost(member)) {
      if (!overlaps || member.gone_at < lost.gone_at - kLostTogether) continue;
      has_survived = member.gone_at > lost.gone_at + kLostTogether;
    } else if (!IsPresent(member)) {
      // A member that has left cleanly counts only if it did so after the loss.
      if (!overlaps || LastKnownRound(info) <= last) continue;
    }
    if (has_survived) ++census.holders;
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
