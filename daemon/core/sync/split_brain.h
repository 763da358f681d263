// SplitBrain: resolves two runs that count steps and were founded apart under one name; core
// thread.
//
// That is usual after daemons have restarted, because each trainer founds the run again. The two
// are never merged. The run with fewer replicas yields: its daemons forget it, and its trainers
// come to the other one. Whose weights win is decided then, as at every join (core/run/lead.h).
#pragma once

#include "absl/time/time.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/sync/namesakes.h"

namespace weightmesh {

// A daemon that has just started, or has given a run up, learns of the living run within this time.
inline constexpr absl::Duration kNewsTime = absl::Seconds(2);

// Whether `state` reports a run that was founded apart from `run`, and that its replicas can join.
bool IsSplitBrain(const Run& run, const RunState& state);

class SplitBrain {
 public:
  // All must outlive this.
  SplitBrain(NodeContext* context, LocalReplicas* replicas, Namesakes* namesakes)
      : context_(context), replicas_(replicas), namesakes_(namesakes) {}

  // Returns true if `run` has yielded and can be forgotten now. REQUIRES: IsSplitBrain.
  bool Resolve(Run* run, const NodeInfo& from, const RunState& state);
  // Whether `run` has yielded here, and other daemons still train in it: the other run yielded,
  // too. Then it must be forgotten, or no trainer could ever join it here.
  bool HasYieldedInVain(const Run& run, const RunState& state) const;

 private:
  bool Yields(Run* run, const NodeInfo& from, const RunState& state);

  NodeContext* const context_;
  LocalReplicas* const replicas_;
  Namesakes* const namesakes_;
};

}  // namespace weightmesh
