// Lets weightmesh_course_drive tell a replica's handle where the training loop stands. The daemon
// shows that to operators, and uses the loop's end to decide whether others should wait for this
// replica. The public C interface has no call for all these values, so this is an internal one.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client {

// `step` is the step that the trainer has just taken. `stop` is the step at which its present loop
// ends, and `run_steps` is the length of the whole run, each 0 if unknown. `local_steps` is the
// present number of steps between two syncs. A handle that cannot be used is ignored.
void SetPlanOf(weightmesh_handle* handle, uint64_t stop, uint64_t step, uint64_t run_steps,
               uint64_t local_steps);

}  // namespace weightmesh::client
