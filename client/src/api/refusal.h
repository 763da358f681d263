// The message of a call that has no handle to keep it. Any thread.
#pragma once

#include "client/src/base/status.h"

namespace weightmesh::client {

// Returns the code of `status`, and keeps its message for this thread's weightmesh_message(NULL).
weightmesh_status RefuseWithoutHandle(Status status);

}  // namespace weightmesh::client
