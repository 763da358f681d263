// Attaching: which trainers may attach to this daemon, from the request to the replica; core
// thread.
//
// A request is checked twice: before the daemon makes the replica's arena, and again once trainer
// and transport have registered it. In between the run may have started, or another daemon may have
// taken the name.
#pragma once

#include <string>

#include "absl/strings/string_view.h"
#include "daemon/core/admission/ended_runs.h"
#include "daemon/core/admission/founding.h"
#include "daemon/core/admission/joining.h"
#include "daemon/core/admission/start_gate.h"
#include "daemon/core/context/core_options.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/replica/awaited_arenas.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

class Attaching {
 public:
  // All must outlive this.
  Attaching(const NodeCoreOptions* options, NodeContext* context, RunTable* runs,
            LocalReplicas* replicas, EndedRuns* ended_runs, Founding* founding, Joining* joining,
            StartGate* gate, Job* job)
      : options_(*options),
        context_(context),
        runs_(runs),
        replicas_(replicas),
        ended_runs_(ended_runs),
        founding_(founding),
        joining_(joining),
        gate_(gate),
        job_(job) {}

  void Request(const AttachRequested& event);
  void ArenaIsReady(AttachId attach);

  // The trainer leaves, or its socket has closed, before the arena is ready. Both return false when
  // the attach awaits no arena.
  bool Leave(AttachId attach);
  bool Forget(AttachId attach);
  // Refuses the replicas that await their arenas: all of them, because this daemon drains; or those
  // whose start_timeout is over.
  void RefuseAll();
  void RefuseOverdue();

 private:
  void Check(const AttachRequested& event, bool arena_is_ready);
  std::string DescribeLimit(const AttachRequested& event);
  void AttachFounder(const AttachRequested& event, bool arena_is_ready);
  void AttachJoiner(const AttachRequested& event, bool arena_is_ready);
  void ForgetStaleRun(const AttachRequested& event);
  bool NameWaits(const Run& run, const AttachRequested& event) const;
  void AwaitArena(const AttachRequested& event);
  void FoundAgain(const AttachRequested& event, bool arena_is_ready);
  LocalReplica* AddReplica(const AttachRequested& event, Run* run, ReplicaState state);
  void Refuse(const AttachRequested& event, attach::ReplyCode code, std::string message);

  const NodeCoreOptions& options_;
  NodeContext* const context_;
  RunTable* const runs_;
  LocalReplicas* const replicas_;
  EndedRuns* const ended_runs_;
  Founding* const founding_;
  Joining* const joining_;
  StartGate* const gate_;
  Job* const job_;
  AwaitedArenas awaited_arenas_;
};

}  // namespace weightmesh
