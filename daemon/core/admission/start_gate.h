// StartGate: holds trainers of a started run back until this daemon has data links to all members;
// core thread.
//
// Founders wait here before their first round, and joining replicas before they catch up. After
// kLinkWait they go on without the missing links.
#pragma once

#include "absl/time/time.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

constexpr absl::Duration kLinkWait = absl::Seconds(5);

class StartGate {
 public:
  // Both must outlive this.
  StartGate(NodeContext* context, LocalReplicas* replicas)
      : context_(context), replicas_(replicas) {}

  // Replicas here may start in `run` as soon as the links are there. REQUIRES: the run has started.
  void StartWhenLinked(Run* run);
  // Something has changed: starts the replicas that Open let in, if the links are there now.
  void TryStartReplicas(Run* run);
  // The same after a new link. On busy machines the wait goes on as long as links come.
  void LinkCame(Run* run) {
    context_->mesh().CallsAreSlow() ? StartWhenLinked(run) : TryStartReplicas(run);
  }
  // Makes links anew that are missing, because a daemon came back or an attempt failed.
  void Reconnect(const Run& run);

 private:
  bool HasAllLinks(const Run& run);

  NodeContext* const context_;
  LocalReplicas* const replicas_;
};

}  // namespace weightmesh
