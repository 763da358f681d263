// Compares the rows of both snapshots by their ids.
#include "daemon/core/messages/topology_change.h"

#include <map>

namespace weightmesh {
namespace {

bool Same(const NodeSnapshot& a, const NodeSnapshot& b) {
  return a.info == b.info && a.reachable == b.reachable &&
         a.unreachable_reason == b.unreachable_reason && a.host_name == b.host_name &&
         a.readiness == b.readiness && a.is_evicted == b.is_evicted;
}

bool SameButForAge(TrainerStatus a, const TrainerStatus& b) {
  a.checkpoint_age = b.checkpoint_age;
  return a == b;
}

bool Same(const ReplicaSnapshot& a, const ReplicaSnapshot& b, bool with_rounds) {
  const mail::Report& part = a.info.global_part;
  const bool same_rounds = a.info.published_round == b.info.published_round &&
                           a.info.mixed_round == b.info.mixed_round &&
                           a.info.record.step == b.info.record.step && part == b.info.global_part;
  return a.info.name == b.info.name && a.info.state == b.info.state && a.node == b.node &&
         a.info.site == b.info.site && a.sites_ignored_reason == b.sites_ignored_reason &&
         a.share_period == b.share_period && a.share_reason == b.share_reason && a.rank == b.rank &&
         part.owned_parameters == b.info.global_part.owned_parameters &&
         part.is_left_out == b.info.global_part.is_left_out && a.reachable == b.reachable &&
         SameButForAge(a.trainer, b.trainer) && (same_rounds || !with_rounds);
}

std::map<ReplicaKey, const ReplicaSnapshot*> ReplicasOf(const TopologySnapshot& topology,
                                                        const std::string& run_id) {
  std::map<ReplicaKey, const ReplicaSnapshot*> replicas;
  for (const ReplicaSnapshot& replica : topology.replicas) {
    if (!run_id.empty() && replica.run_id != run_id) continue;
    replicas[{replica.run_id, replica.info.replica_id}] = &replica;
  }
  return replicas;
}

}  // namespace

TopologyChange Diff(const TopologySnapshot& before, const TopologySnapshot& after,
                    const TopologyDiffOptions& options) {
  TopologyChange change;
  std::map<NodeId, const NodeSnapshot*> old_nodes;
  for (const NodeSnapshot& node : before.nodes) old_nodes[node.info.node_id] = &node;
  for (const NodeSnapshot& node : after.nodes) {
    const auto old = old_nodes.find(node.info.node_id);
    if (old == old_nodes.end() || !Same(*old->second, node)) change.nodes.push_back(node);
    if (old != old_nodes.end()) old_nodes.erase(old);
  }
  for (const auto& [node_id, node] : old_nodes) change.nodes_removed.push_back(node_id);

  std::map<ReplicaKey, const ReplicaSnapshot*> old_replicas = ReplicasOf(before, options.run_id);
  for (const auto& [key, replica] : ReplicasOf(after, options.run_id)) {
    const auto old = old_replicas.find(key);
    if (old == old_replicas.end() || !Same(*old->second, *replica, options.with_rounds)) {
      change.replicas.push_back(*replica);
    }
    if (old != old_replicas.end()) old_replicas.erase(old);
  }
  for (const auto& [key, replica] : old_replicas) change.replicas_removed.push_back(key);
  return change;
}

}  // namespace weightmesh
