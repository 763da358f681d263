// SplitBrain: resolves two training runs that were started separately under the same name. That is
// usual after daemons have restarted, because each trainer then starts the run again. The daemon
// calls this when another daemon reports such a run. Used only on the event loop's thread.
//
// The two are never merged. The run with fewer replicas *yields*: its daemons forget it, and its
// trainers join the other one. Whose weights win is decided then, as at every join
// (core/run/lead.h).
#pragma once

#include "absl/time/time.h"
#include "daemon/core/admission/namesakes.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/replica/local_replicas.h"

namespace weightmesh {

// A daemon that has just started, or has given up a run, learns of the living run within this time.
inline constexpr absl::Duration kNewsTime = absl::Seconds(2);

// Whether another daemon's report `state` describes a run that was started separately from `run`,
// but is compatible, so that the replicas of one could join the other.
bool IsSplitBrain(const Run& run, const RunState& state);

class SplitBrain {
 public:
  // All must outlive this. `namesakes` warns the user of runs that cannot be resolved.
  SplitBrain(NodeContext* context, LocalReplicas* replicas, Namesakes* namesakes)
      : context_(context), replicas_(replicas), namesakes_(namesakes) {}

  // Lets `run` yield to the one that the daemon `from` reports, if it should. Returns true if it
  // has, and can be forgotten now. REQUIRES: IsSplitBrain.
  bool Resolve(Run* run, const NodeInfo& from, const RunState& state);
  // Whether `run` has yielded here while other daemons still train in it, because the other run has
  // yielded, too. It must then be forgotten here, or no local trainer could ever join it again.
  bool HasYieldedInVain(const Run& run, const RunState& state) const;

 private:
  bool Yields(Run* run, const NodeInfo& from, const RunState& state);

  NodeContext* const context_;
  LocalReplicas* const replicas_;
  Namesakes* const namesakes_;
};

}  // namespace weightmesh
