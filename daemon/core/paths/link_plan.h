// Decides which transports (*paths*: RDMA, TCP or the gRPC stream) the link between two daemons may
// use, from what each of them offers. Pure, any thread.
#pragma once

#include <string>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/strings/string_view.h"
#include "daemon/core/messages/data_path.h"

namespace weightmesh {

// As in proto/weightmesh/v1/peer.proto.
struct PathOffer {
  std::string problem;
  std::string address = {};
  std::string traits = {};
  std::vector<std::string> listeners = {};

  friend bool operator==(const PathOffer&, const PathOffer&) = default;
};

// For each path, why the link may not take it, for people; empty: it may. `why_unfit` judges the
// traits of a path that both offer.
ByPath<std::string> PlanLink(
    const ByPath<PathOffer>& own, const ByPath<PathOffer>& theirs,
    absl::FunctionRef<std::string(DataPath, absl::string_view traits)> why_unfit);

// "not rdma: REASON. not tcp: REASON", for the paths that have a problem.
std::string DescribeProblems(const ByPath<std::string>& problems);

}  // namespace weightmesh
