// Changes the members of runs whose nodes come and go.
#include "daemon/core/sync/lost_nodes.h"

#include <vector>

namespace weightmesh {

void LostNodes::Died(NodeId node) {
  for (auto& [run_id, run] : runs_) {
    for (const auto& [replica, member] : run->members()) {
      if (run->started() && member.node == node && !member.host_gone) {
        run->heal_watch().Gone(member.number);
      }
    }
    run->SetHostGone(context_.now(), node, true);
  }
}

void LostNodes::Returned(NodeId node) {
  for (auto& [run_id, run] : runs_) {
    for (const auto& [replica, member] : run->members()) {
      if (!run->started() || member.node != node || !member.host_gone) continue;
      if (TakesPart(member.info.state) && context_.IsReachable(member)) {
        run->heal_watch().Returned(context_.now(), member.number);
      }
    }
    run->SetHostGone(context_.now(), node, false);
  }
}

void LostNodes::ProcessReplaced(const NodeInfo& node) {
  for (auto& [run_id, run] : runs_) {
    std::vector<ReplicaId> lost;
    for (const auto& [replica, member] : run->members()) {
      if (member.node == node.node_id && member.session != node.session) lost.push_back(replica);
    }
    for (ReplicaId replica : lost) {
      if (run->started()) {
        run->MarkDead(replica);
      } else {
        run->Erase(replica);
      }
    }
    run->reports().erase(node.node_id);
  }
}

void LostNodes::Forgotten(NodeId node) {
  for (auto& [run_id, run] : runs_) run->reports().erase(node);
  for (auto& [attach, replica] : replicas_) replica->source().Forget(node);
}

}  // namespace weightmesh
