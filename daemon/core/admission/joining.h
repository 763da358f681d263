// Joining: a replica that comes after the start of its run; core thread.
//
// It catches up from the others, and takes part from a round that is announced ahead
// (daemon/RULES.md, "Joining").
#pragma once

#include <optional>

#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"
#include "daemon/core/transfer/transfer_table.h"

namespace weightmesh {

class Joining {
 public:
  // All must outlive this.
  Joining(NodeContext* context, const RunTable* runs, const LocalReplicas* replicas,
          const TransferTable* transfers)
      : context_(context), runs_(*runs), replicas_(*replicas), transfers_(*transfers) {}

  // Why the trainer may not join its run; nothing when it may. Then the run is known and has
  // started.
  std::optional<RefuseAttach> FindObstacle(const AttachRequested& event) const;
  // Whether the trainer returns to a run that has no holder, so that it must found the run again.
  bool FoundsAgain(const AttachRequested& event) const;
  // Decides whether a replica that joins takes the run's weights, or the run takes the replica's.
  void ChooseWeights(const AttachRequested& event, LocalReplica* replica);
  // Tells each replica here of a transfer that waits for it.
  void TellInvitations();
  // The replica has collected all segments: announces the round from which it takes part.
  void CaughtUp(AttachId attach);

 private:
  NodeContext* const context_;
  const absl::Time started_at_ = context_->now();  // of this daemon
  const RunTable& runs_;
  const LocalReplicas& replicas_;
  const TransferTable& transfers_;
};

}  // namespace weightmesh
