// Namesakes: two runs under one run_id that meet, after they were founded apart; core thread.
//
// They may be two jobs by mistake, or one job in two halves of a mesh that was parted. One job goes
// on as one run; somebody must be told of two jobs. founding_guard.h keeps two jobs from founding a
// run together.
#pragma once

#include "absl/strings/string_view.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// Whether `state`, as `from` reports it, is of the run that this node knows by that name. True when
// both have started with the same founders. Also true when they were founded apart and have met
// since: then this node knows a replica of `from` that the report contains.
bool IsSameRun(const Run& run, const NodeInfo& from, const RunState& state);

class Namesakes {
 public:
  // `context` must outlive this.
  explicit Namesakes(NodeContext* context) : context_(context) {}

  // Whether the two runs must not become one, because they would have more founders together than
  // replicas_max. Also true while the other run's founders are not known: they are asked for.
  bool MustStayApart(Run* run, const NodeInfo& from, const RunState& state);
  // Warns once of each other run. Says nothing unless both still train.
  void Warn(Run* run, const NodeInfo& from, const RunState& state, absl::string_view difference);

 private:
  NodeContext* const context_;
};

}  // namespace weightmesh
