// Decides whether a gossip round's schedule takes sites into account, and counts the bytes that
// cross between them. A *site* is a name for machines that share one link to all others. A schedule
// that *follows* the sites sends each segment of the model into a site only once.
//
// All daemons must compute the same schedule. So a round follows the sites only if all replicas of
// its *view* (the round's list of participants) run a release that supports them.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The site names of the run's members `numbers`, in that order. Empty if a round of these members
// must ignore sites.
std::vector<absl::string_view> SitesToFollow(const Run& run, absl::Span<const uint32_t> numbers);

// A message for the user: why `view` ignores the sites that its members name, and what to do. Empty
// if it does not ignore any.
std::string WhySitesAreIgnored(const Run& run, const RoundView& view);

// Whether both replicas are at the same named site.
inline bool ShareSite(const ReplicaInfo& a, const ReplicaInfo& b) {
  return !a.site.empty() && a.site == b.site;
}

// Both add a transfer of `bytes` to the per-site traffic counters of the replica `own`.
void CountReceivedBySite(const ReplicaInfo& source, uint64_t bytes, ReplicaInfo* own);
void CountSentBySite(const ReplicaInfo& reader, uint64_t bytes, ReplicaInfo* own);

}  // namespace weightmesh
