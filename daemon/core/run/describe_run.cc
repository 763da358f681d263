// Sentences about a run, for people.
#include "daemon/core/run/describe_run.h"

#include <algorithm>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"

namespace weightmesh {

std::string DescribeReplicas(const Run& run, const std::vector<ReplicaId>& replicas) {
  std::vector<std::string> names;
  for (ReplicaId replica : replicas) {
    const auto member = run.members().find(replica);
    const bool has_name = member != run.members().end() && !member->second.info.name.empty();
    if (has_name) names.push_back(member->second.info.name);
  }
  std::sort(names.begin(), names.end());
  if (names.size() > kNamesShownMax) names.resize(kNamesShownMax);
  const size_t more = replicas.size() - names.size();
  return absl::StrCat(absl::StrJoin(names, ", "), names.empty() || more == 0 ? "" : " and ",
                      more == 0 ? "" : absl::StrCat(more, " more"));
}

std::string DescribeStart(const Run& run) {
  const DerivedTimes times = DeriveTimes(run.config(), absl::ZeroDuration());
  std::vector<ReplicaId> founders;
  founders.reserve(run.founders().size());
  for (uint32_t rank = 0; rank < run.founders().size(); ++rank) {
    founders.push_back(run.founders().replica(rank));
  }
  const uint32_t replicas_min = run.config().replicas_min;
  const std::string more =
      founders.size() <= replicas_min
          ? ""
          : absl::StrCat("; more than replicas_min, ", replicas_min,
                         ": if they are two jobs, give each its own run_id, and set replicas_max");
  const RunConfig& config = run.config();
  const std::string way =
      config.has_global_model()
          ? "one global model"
          : absl::StrCat(ScheduleName(config.schedule), ", ", ModeName(config.mode), ", ",
                         WireName(config.wire), ", ", run.founding().segments, " segments");
  return absl::StrCat("run ", run.run_id(), " starts with ", founders.size(), " replicas (",
                      DescribeReplicas(run, founders), more, "): ", way, "; round_deadline ",
                      absl::FormatDuration(times.round_deadline), ", probe_timeout ",
                      absl::FormatDuration(times.probe_timeout), ", overlap_grace ",
                      absl::FormatDuration(times.overlap_grace), ", publish_wait ",
                      absl::FormatDuration(times.publish_wait));
}

std::string DescribeNamesakeCure(absl::string_view run_id) {
  return absl::StrCat("if two jobs use the run_id ", run_id, ", give each its own");
}

std::string DescribeTooManyFounders(const Run& run) {
  return absl::StrCat("more trainers came to found run ", run.run_id(), " than its replicas_max, ",
                      run.config().replicas_max,
                      ", so none of them does: ", DescribeNamesakeCure(run.run_id()),
                      "; then start them again");
}

}  // namespace weightmesh
