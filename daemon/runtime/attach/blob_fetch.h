// BlobFetch: gets the blob for a joining replica from another daemon of the run. Executor's thread.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/messages/snapshot.h"

namespace weightmesh {

// Control addresses of a few other daemons whose replicas take part in the run. Those of the own
// site come first, and then the one with the newest published round.
std::vector<std::string> BlobHosts(const TopologySnapshot& topology, absl::string_view run_id);

struct BlobFetchOptions {
  // Asks the daemon at an address. The callback is called once, later, on the executor's thread.
  std::function<void(const std::string& address, absl::Duration timeout,
                     std::function<void(absl::StatusOr<std::string>)>)>
      ask;
  std::vector<std::string> addresses;  // tried in this order
};

// Calls `done` once, perhaps before it returns, with the first blob that it gets, or an empty one.
void FetchBlob(BlobFetchOptions options, std::function<void(std::string blob)> done);

}  // namespace weightmesh
