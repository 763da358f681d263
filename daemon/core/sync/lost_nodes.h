// LostNodes: what it means for runs that another node dies, returns, or has a new process; core
// thread.
//
// Mesh (mesh/mesh.h) finds out that a node is dead or back. LostNodes then changes the views of
// later rounds.
#pragma once

#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class LostNodes {
 public:
  // All must outlive this.
  LostNodes(const NodeContext* context, RunTable* runs, LocalReplicas* replicas)
      : context_(*context), runs_(*runs), replicas_(*replicas) {}

  // The node has died or left the mesh: views of later rounds leave out its replicas.
  void Died(NodeId node);
  // The node is back: its replicas are in the views again. The log will say how far their models
  // have come apart from the others (HealWatch).
  void Returned(NodeId node);
  // Another process speaks for the node. The trainers of the former process are lost.
  void ProcessReplaced(const NodeInfo& node);
  // Nothing is kept of the node any more.
  void Forgotten(NodeId node);

 private:
  const NodeContext& context_;
  RunTable& runs_;
  LocalReplicas& replicas_;
};

}  // namespace weightmesh
