// The calls on a replica's handle that weightmesh_course_drive needs, and the public C interface
// lacks.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/course/sync_planner.h"

namespace weightmesh::client {

// Tells the daemon where the training loop stands. It shows that to operators, and uses the loop's
// end to decide whether others should wait for this replica. `step` is the step that the trainer
// has just taken. `stop` is the step at which its present loop ends, and `run_steps` is the length
// of the whole run, each 0 if unknown. `local_steps` is the present number of steps between two
// syncs. A handle that cannot be used is ignored.
void SetPlanOf(weightmesh_handle* handle, uint64_t stop, uint64_t step, uint64_t run_steps,
               uint64_t local_steps);

// FinishSync of course_calls.h.
weightmesh_status FinishSyncOf(weightmesh_handle* handle, const SyncPlanner& planner,
                               const weightmesh_weights* weights);

}  // namespace weightmesh::client
