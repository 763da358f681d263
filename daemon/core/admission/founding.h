// Founding: agrees with the other daemons on the founders of a run, and starts it; core thread.
//
// A run starts when at least replicas_min replicas wait, and every daemon that hosts one of them
// has reported exactly the same set. A daemon reports what it has started, and the others follow.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "daemon/core/admission/start_gate.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/job/job.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class Founding {
 public:
  // All must outlive this.
  Founding(NodeContext* context, LocalReplicas* replicas, StartGate* gate, Job* job)
      : context_(context), replicas_(replicas), gate_(gate), job_(job) {}

  // Starts `run` if the daemons agree on its founders. Does nothing once it has started.
  void TryStart(Run* run);
  // Whether as many replicas wait for `run` as it needs.
  bool HasEnough(const Run& run) const;
  // Whether the record of `run` wins over another one, which the daemon `from` reports.
  bool WinsOver(const Run& run, NodeId from, const RunState& theirs) const;
  // Starts `run` with `founders`, and refuses the replicas here that are not among them.
  void Start(Run* run, const std::vector<ReplicaId>& founders, uint64_t origin = 0);
  // Another daemon reports that the run has started `age` ago. Refuses the trainers here that have
  // come since then. One of them may have the name of a founder, because that founder's trainer has
  // died and was started again: it must join, or it would bring its initial weights.
  void RefuseLate(const Run& run, absl::Duration age);
  // More trainers came than replicas_max allows. Nobody can tell which of them belong together, so
  // all that wait are refused. `is_told_by_others`: another daemon has found that out.
  void RefuseTooMany(Run* run, bool is_told_by_others);

  // Refuses a replica that waits for the start of its run, and forgets it. Tells nothing to a
  // trainer that is gone.
  void Refuse(const RefuseAttach& refusal);
  // The same for all replicas of `run` here. REQUIRES: the run has not started.
  void RefuseAll(const Run& run, RefuseAttach refusal);
  // The same for all whose start_timeout is over.
  void RefuseOverdue();
  // The same because the daemon `from` has founded the run otherwise, and its record has won.
  void RefuseLosers(const Run& run, const NodeInfo& from, const RunState& winner);
  // Forgets a replica whose run has not started.
  void Forget(AttachId attach);

  // Tells the trainers that wait for `run` how many have come.
  void TellProgress(const Run& run);

 private:
  bool AllAgree(const Run& run, const std::vector<ReplicaId>& waiting) const;
  std::string DescribeWaiting(const Run& run) const;
  // Tells the trainers that wait for `run`, unless that was the last thing that they were told.
  void Tell(const Run& run, const std::string& text);

  NodeContext* const context_;
  LocalReplicas* const replicas_;
  StartGate* const gate_;
  Job* const job_;
  std::map<RunKey, std::string> told_;
};

}  // namespace weightmesh
