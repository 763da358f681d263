// What a trainer is told whose model or settings differ from those of its run; core thread.
#pragma once

#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// `founding`, the record of the trainer that asks with `event`, differs from the record of `run`.
RefuseAttach RefuseMismatch(const AttachRequested& event, const FoundingRecord& founding,
                            const Run& run, const NodeContext& context);
// Trainers here wait for `run`, but the daemon `from` has founded it with another record. The
// refusal is for any of them: its attach is not set.
RefuseAttach RefuseLosingRecord(const Run& run, const NodeInfo& from,
                                const FoundingRecord& founding);

// Makes the trainer try again. The others may be the wrong ones, as the job's first machine will
// show.
void AwaitTerms(RefuseAttach* refusal);

}  // namespace weightmesh
