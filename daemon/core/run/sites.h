// Sites: when a run follows them, and what crosses between them; pure.
//
// A site is a name for machines that share a link to all others. The schedule of a round follows
// the sites only if all replicas of its view know them. So a daemon of a release without sites
// computes the same schedule as all others, from the round in which its replica takes part.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The sites of the members `numbers`; none if a view of these members must ignore its sites.
std::vector<absl::string_view> SitesToFollow(const Run& run, absl::Span<const uint32_t> numbers);

// For people: why `view` ignores the sites that its members name, and the cure. Otherwise empty.
std::string WhySitesAreIgnored(const Run& run, const RoundView& view);

inline bool ShareSite(const ReplicaInfo& a, const ReplicaInfo& b) {
  return !a.site.empty() && a.site == b.site;
}

// Add a transfer of `bytes` to the record of the replica `own`.
void CountReceivedBySite(const ReplicaInfo& source, uint64_t bytes, ReplicaInfo* own);
void CountSentBySite(const ReplicaInfo& reader, uint64_t bytes, ReplicaInfo* own);

}  // namespace weightmesh
