// OperatorView: snapshots of runs, replicas and nodes for operators; core thread. It changes
// nothing.
#pragma once

#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/core/progress/progress_watch.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"
#include "daemon/core/steering/steering.h"

namespace weightmesh {

class OperatorView {
 public:
  // All must outlive this.
  OperatorView(const NodeContext* context, const RunTable* runs, const LocalReplicas* replicas,
               const Steering* steering, const ProgressWatch* progress)
      : context_(*context),
        runs_(*runs),
        replicas_(*replicas),
        steering_(*steering),
        progress_(*progress) {}

  // As the methods of NodeCore with these names say.
  TopologySnapshot Topology(absl::Time now, absl::string_view run_id) const;
  std::vector<ReplicaStatsSnapshot> Stats(absl::string_view run_id) const;
  std::vector<RunSnapshot> Runs() const;
  absl::StatusOr<ScheduleSnapshot> ScheduleOf(absl::string_view run_id, Round round,
                                              SegmentId segment) const;

 private:
  ReplicaSnapshot SnapshotOf(const Run& run, const Member& member) const;
  RunSnapshot SnapshotOf(const Run& run) const;
  double ViewAgreement(const Run& run) const;

  const NodeContext& context_;
  const RunTable& runs_;
  const LocalReplicas& replicas_;
  const Steering& steering_;
  const ProgressWatch& progress_;
};

}  // namespace weightmesh
