// Lets weightmesh_course_drive tell a replica's handle where the training loop stands, which the
// daemon shows to operators. The public C interface has no call for that.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client {

// Attachment::SetPlan. A handle that cannot be used is ignored.
void SetPlanOf(weightmesh_handle* handle, uint64_t stop, uint64_t step, uint64_t run_steps,
               uint64_t local_steps);

}  // namespace weightmesh::client
