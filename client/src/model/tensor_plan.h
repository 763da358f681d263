// The part of an AttachPlan that describes the trainer's tensors. Any thread.
#pragma once

#include <cstddef>
#include <string>

#include "client/src/model/attach_plan.h"

namespace weightmesh::client {

// INVALID if `name` is empty, too long or not printable. `what` is the subject of the message.
Status CheckName(const std::string& what, const char* name);

// INVALID if a tensor is described wrongly. REQUIRES: `plan` has the options.
Status PlanTensors(const weightmesh_tensor* tensors, size_t tensor_count, AttachPlan* plan);

}  // namespace weightmesh::client
