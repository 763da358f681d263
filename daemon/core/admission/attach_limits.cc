// Which limit is reached, and how to raise it.
#include "daemon/core/admission/attach_limits.h"

#include "absl/strings/str_cat.h"

namespace weightmesh {

std::string DescribeReplicaLimit(const NodeCoreOptions& options, size_t replicas) {
  if (replicas < options.replicas_max) return "";
  return absl::StrCat("this daemon holds ", replicas,
                      " replicas, its limit; raise limits.replicas_max or use another daemon");
}

std::string DescribeSegmentLimit(const NodeCoreOptions& options, uint32_t segments) {
  if (segments <= options.segments_max) return "";
  return absl::StrCat("the model has ", segments, " segments; this daemon takes ",
                      options.segments_max,
                      ": use fewer, or raise limits.segments_max on every daemon");
}

std::string DescribeRunLimit(const NodeCoreOptions& options, size_t runs) {
  if (runs < options.runs_max) return "";
  return absl::StrCat("this daemon serves ", runs,
                      " runs, its limit; end some or raise limits.runs_max");
}

std::string DescribeMemberLimit(const Run& run) {
  if (run.members().size() < kReplicasPerRunMax) return "";
  return absl::StrCat("run ", run.run_id(), " has had ", kReplicasPerRunMax,
                      " replicas, the most that one may; use the name of one that is gone");
}

}  // namespace weightmesh
