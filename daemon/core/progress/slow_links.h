// Finds the machine whose link explains a delay, for the rules that look for a run's bottleneck.
// `evidence` describes that delay to the user, as in "the trainers wait 28 % of the time".
#pragma once

#include <string>

#include "daemon/core/progress/blame.h"
#include "daemon/core/progress/pace_statistics.h"

namespace weightmesh::bottleneck {

// Links that are busy for less of the time do not explain rare syncs.
constexpr double kBusyLinkShare = 0.25;

// All zeros for a daemon that has not reported the load of its links yet.
inline LinkLoad LinkLoadOf(const Pace& pace) { return pace.link_load.value_or(LinkLoad{}); }

// Blames the link of `culprit`. If that is null, it blames all links, and gives `advice_for_all`.
Bottleneck BlameLink(const PacedReplica* culprit, const std::string& evidence,
                     const char* advice_for_all);

// Finds the one link that explains the waits in collectives and global averages.
Finding AwaitedLink(PacedReplicas replicas, const std::string& evidence);

// Blames late messages on the daemons that lack processor time, or on the links if none does.
Bottleneck BlameTransport(const PacedReplicas& replicas, const std::string& evidence,
                          const char* advice_for_links);

}  // namespace weightmesh::bottleneck
