// Picks a job's sample counts, and puts them into a sentence.
#include "daemon/core/progress/sample_counts.h"

#include "absl/strings/str_cat.h"

namespace weightmesh {

SampleReport ReportSamples(const std::vector<ReplicaFate>& replicas) {
  collective::SampleCounts counts;
  const auto due = [](const collective::SampleCounts& it) { return it.read + it.unread; };
  for (const ReplicaFate& each : replicas) {
    const collective::SampleCounts& theirs = each.ranks.samples;
    // Of two at the same step, the one that knows of a loss is right.
    if (due(theirs) > due(counts) || (due(theirs) == due(counts) && theirs.unread > counts.unread))
      counts = theirs;
  }
  if (due(counts) == 0) return {};
  return {counts, absl::StrCat(counts.read, " samples read, ", counts.repeated,
                               " of them twice, and ", counts.unread, " skipped")};
}

}  // namespace weightmesh
