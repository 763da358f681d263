// RunMerging: takes over what other daemons report of runs: their founding record, members, age and
// newest round; core thread.
#pragma once

#include "daemon/core/admission/ended_runs.h"
#include "daemon/core/admission/founding.h"
#include "daemon/core/admission/namesakes.h"
#include "daemon/core/admission/split_brain.h"
#include "daemon/core/admission/start_gate.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class RunMerging {
 public:
  // All must outlive this. `runs_max` is the most runs that this node knows.
  RunMerging(uint32_t runs_max, NodeContext* context, RunTable* runs, LocalReplicas* replicas,
             EndedRuns* ended_runs, Founding* founding, Namesakes* namesakes,
             SplitBrain* split_brain, StartGate* gate)
      : runs_max_(runs_max),
        context_(context),
        runs_(runs),
        replicas_(replicas),
        ended_runs_(ended_runs),
        founding_(founding),
        namesakes_(namesakes),
        split_brain_(split_brain),
        gate_(gate) {}

  // `from` reports this of a run. REQUIRES: it is no outdated report.
  void Merge(const NodeInfo& from, const RunState& state);

 private:
  Run* SettleRecord(const NodeInfo& from, const RunState& state);
  void MergeTimes(Run* run, const NodeInfo& from, const RunState& state);
  void MergeAge(Run* run, const RunState& state);
  void MergeMembers(Run* run, const NodeInfo& from, const RunState& state);
  void MergeMember(Run* run, const NodeInfo& from, const RunState& state, const ReplicaInfo& info,
                   bool is_founder);
  void LogEnd(const Run& run, const NodeInfo& from, const ReplicaInfo& info);
  bool IsClaimedByAnother(const Run& run, const Member& known, const NodeInfo& from, bool joined,
                          bool is_live) const;
  bool ResolveNameClash(Run* run, const NodeInfo& from, const RunState& state,
                        const ReplicaInfo& info);
  void RemoveMissing(Run* run, const NodeInfo& from, const RunState& state);
  void MergeGone(Run* run, const RunState& state);

  const uint32_t runs_max_;
  NodeContext* const context_;
  RunTable* const runs_;
  LocalReplicas* const replicas_;
  EndedRuns* const ended_runs_;
  Founding* const founding_;
  Namesakes* const namesakes_;
  SplitBrain* const split_brain_;
  StartGate* const gate_;
};

}  // namespace weightmesh
