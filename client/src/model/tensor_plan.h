// Validates the tensors that a trainer describes when it connects to its daemon, and enters their
// names, shapes and kinds in the AttachPlan. That plan is the checked form of all the trainer's
// arguments, from which the request to the daemon is made. Any thread may call these.
#pragma once

#include <cstddef>
#include <string>

#include "client/src/model/attach_plan.h"

namespace weightmesh::client {

// Returns INVALID if `name` is empty, too long or not printable. `what` names the argument in the
// error message.
Status CheckName(const std::string& what, const char* name);

// Returns INVALID, with the tensor and the fix, if one is described wrongly. REQUIRES: the
// trainer's options are already in `plan`.
Status PlanTensors(const weightmesh_tensor* tensors, size_t tensor_count, AttachPlan* plan);

}  // namespace weightmesh::client
