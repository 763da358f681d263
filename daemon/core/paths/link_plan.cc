// Decides which transports (*paths*: RDMA, TCP or the gRPC stream) the link between two daemons may
// use, from what each of them offers. Each path that is ruled out gets a reason, so that the user
// can see why a link is slow. An empty reason means that the path may be used.
//
// If both sides have a problem, this daemon's is named, because its operator can act on it. If
// neither has, `why_unfit` compares the two transports' *traits*, the properties that must match.
#include "daemon/core/paths/link_plan.h"

#include "absl/strings/str_cat.h"

namespace weightmesh {

ByPath<std::string> PlanLink(
    const ByPath<PathOffer>& own, const ByPath<PathOffer>& theirs,
    absl::FunctionRef<std::string(DataPath, absl::string_view traits)> why_unfit) {
  ByPath<std::string> problems;
  for (const DataPath path : kDataPaths) {
    if (!own[path].problem.empty()) {
      problems[path] = own[path].problem;
    } else if (!theirs[path].problem.empty()) {
      problems[path] = absl::StrCat("the other daemon says: ", theirs[path].problem);
    } else {
      problems[path] = why_unfit(path, theirs[path].traits);
    }
  }
  return problems;
}

std::string DescribeProblems(const ByPath<std::string>& problems) {
  std::string text;
  for (const DataPath path : kDataPaths) {
    if (problems[path].empty()) continue;
    absl::StrAppend(&text, text.empty() ? "" : ". ", "not ", std::string(PathName(path)), ": ",
                    problems[path]);
  }
  return text;
}

}  // namespace weightmesh
