// Asks daemons for a blob, one after the other.
#include "daemon/runtime/attach/blob_fetch.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <map>
#include <memory>
#include <set>
#include <tuple>
#include <utility>

#include "absl/status/status.h"

namespace weightmesh {
namespace {

constexpr size_t kHostsMax = 3;
// Longest wait for one daemon. It is short, since the trainer waits meanwhile.
constexpr absl::Duration kHostTimeout = absl::Seconds(1);

class BlobFetch : public std::enable_shared_from_this<BlobFetch> {
 public:
  BlobFetch(BlobFetchOptions options, std::function<void(std::string)> done)
      : options_(std::move(options)), done_(std::move(done)) {}

  void AskNext() {
    if (next_ == options_.addresses.size()) return done_("");
    options_.ask(options_.addresses[next_++], kHostTimeout,
                 [self = shared_from_this()](absl::StatusOr<std::string> blob) {
                   if (blob.ok()) return self->done_(*std::move(blob));
                   if (!absl::IsNotFound(blob.status())) {
                     spdlog::info("no blob for a joining replica: {}",
                                  std::string(blob.status().message()));
                   }
                   self->AskNext();
                 });
  }

 private:
  const BlobFetchOptions options_;
  const std::function<void(std::string)> done_;
  size_t next_ = 0;
};

// The daemons at this one's site that have replicas of the run. One that is behind most of the
// other sites' replicas is left out, because its trainer may hang.
std::set<NodeId> HostsAtOwnSite(const TopologySnapshot& topology, absl::string_view run_id) {
  std::string site;
  for (const ReplicaSnapshot& replica : topology.replicas) {
    if (replica.node == topology.self && IsLive(replica.info.state)) site = replica.info.site;
  }
  std::vector<const ReplicaSnapshot*> near;
  std::vector<Round> far_rounds;
  for (const ReplicaSnapshot& replica : topology.replicas) {
    if (site.empty() || replica.run_id != run_id || !TakesPart(replica.info.state)) continue;
    if (!HasRunsWeights(replica.info)) continue;
    if (replica.info.site == site) {
      near.push_back(&replica);
    } else if (replica.reachable) {
      far_rounds.push_back(replica.info.published_round);
    }
  }
  std::sort(far_rounds.begin(), far_rounds.end());
  const Round least = far_rounds.empty() ? kNoRound : far_rounds[far_rounds.size() / 4];
  std::set<NodeId> hosts;
  for (const ReplicaSnapshot* replica : near) {
    if (replica->info.published_round >= least) hosts.insert(replica->node);
  }
  return hosts;
}

}  // namespace

std::vector<std::string> BlobHosts(const TopologySnapshot& topology, absl::string_view run_id) {
  std::map<NodeId, Round> newest;  // newest published round of the replicas there
  for (const ReplicaSnapshot& replica : topology.replicas) {
    const bool has_one = replica.run_id == run_id && TakesPart(replica.info.state) &&
                         HasRunsWeights(replica.info) && replica.reachable &&
                         replica.node != topology.self;
    if (!has_one) continue;
    Round& round = newest[replica.node];
    round = std::max(round, replica.info.published_round);
  }
  // The author of the blob sends the trainer's large state, too.
  const std::set<NodeId> near = HostsAtOwnSite(topology, run_id);
  std::vector<std::tuple<bool, Round, std::string>> hosts;
  for (const NodeSnapshot& node : topology.nodes) {
    const auto found = newest.find(node.info.node_id);
    if (found == newest.end()) continue;
    hosts.emplace_back(near.contains(found->first), found->second, node.info.control_address);
  }
  std::sort(hosts.rbegin(), hosts.rend());
  if (hosts.size() > kHostsMax) hosts.resize(kHostsMax);
  std::vector<std::string> addresses;
  for (auto& [is_near, round, address] : hosts) addresses.push_back(std::move(address));
  return addresses;
}

void FetchBlob(BlobFetchOptions options, std::function<void(std::string blob)> done) {
  std::make_shared<BlobFetch>(std::move(options), std::move(done))->AskNext();
}

}  // namespace weightmesh
