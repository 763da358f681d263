// Decides which transports (*paths*: RDMA, TCP or the gRPC stream) the link between two daemons may
// use. Each daemon sends the other an offer for each path, and calls PlanLink on both sets of
// offers. Each path that is ruled out gets a reason, so that the user can see why a link is slow.
// The functions have no side effects, so any thread may call them.
#pragma once

#include <string>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/strings/string_view.h"
#include "daemon/core/messages/data_path.h"

namespace weightmesh {

// What a daemon says about one of its transports. It mirrors peer.proto.
struct PathOffer {
  std::string problem;       // why the daemon cannot use it, for people; empty: it can
  std::string address = {};  // opaque; the transport needs it to connect
  std::string traits = {};   // opaque; the transport compares them with its own
  std::vector<std::string> listeners = {};  // the network addresses at which it accepts connections

  friend bool operator==(const PathOffer&, const PathOffer&) = default;
};

// Returns, for each path, why the link may not use it, or an empty string if it may. If both
// daemons offer a path, `why_unfit` is asked whether the other one's traits are compatible.
ByPath<std::string> PlanLink(
    const ByPath<PathOffer>& own, const ByPath<PathOffer>& theirs,
    absl::FunctionRef<std::string(DataPath, absl::string_view traits)> why_unfit);

// Words the result of PlanLink for the user: "not rdma: REASON. not tcp: REASON".
std::string DescribeProblems(const ByPath<std::string>& problems);

}  // namespace weightmesh
