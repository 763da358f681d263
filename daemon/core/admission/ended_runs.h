// EndedRuns: which runs are over, and when this node forgets them; core thread.
//
// An ended run is kept for a while, so that operators can still read its statistics.
#pragma once

#include <string>

#include "daemon/core/context/node_context.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class EndedRuns {
 public:
  // All must outlive this.
  EndedRuns(const NodeContext* context, RunTable* runs, LocalReplicas* replicas)
      : context_(context), runs_(runs), replicas_(replicas) {}

  // Whether the run has started, no replica of it can be reached, and no arena here belongs to it.
  bool IsOver(const Run& run) const;
  // Whether every daemon that hosted a replica of the run, and still answers, has reported its end.
  // Until then such a daemon would take new trainers under the same run_id for replicas of the old
  // run.
  bool EndIsAgreed(const Run& run) const;

  // REQUIRES: all local replicas of the run are freed.
  void Forget(const std::string& run_id);
  // Forgets runs that ended long ago.
  void ForgetOld();
  // Forgets all ended runs. If there are still `runs_max` runs or more, and `even_live` is set,
  // forgets one that other daemons have reported and that has no replica here.
  void MakeRoom(uint32_t runs_max, bool even_live);

 private:
  void ForgetEndedFor(absl::Duration time);
  void ForgetForeignRun();

  const NodeContext* const context_;
  RunTable* const runs_;
  LocalReplicas* const replicas_;
};

}  // namespace weightmesh
