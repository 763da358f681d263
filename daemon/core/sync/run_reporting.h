// RunReporting: what this node tells other daemons of its runs; core thread.
#pragma once

#include <vector>

#include "daemon/core/admission/ended_runs.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class RunReporting {
 public:
  // All must outlive this.
  RunReporting(const NodeContext* context, const RunTable* runs, const LocalReplicas* replicas,
               const EndedRuns* ended_runs)
      : context_(*context), runs_(*runs), replicas_(*replicas), ended_runs_(*ended_runs) {}

  // All runs: in answer to `asked`, or (null) of this node's own accord.
  std::vector<RunState> Report(const SyncMessage* asked) const;

 private:
  RunState ReportRun(const Run& run, const RunState* theirs, bool is_answer) const;
  std::vector<ReplicaInfo> LocalReplicasOf(const Run& run) const;
  bool TellsFounders(const Run& run, const RunState* theirs, bool is_answer) const;
  std::vector<ReplicaInfo> GoneMembersOf(const Run& run) const;

  const NodeContext& context_;
  const RunTable& runs_;
  const LocalReplicas& replicas_;
  const EndedRuns& ended_runs_;
};

}  // namespace weightmesh
