// Error reporting for the C functions that take no handle. Most functions return a status code, and
// store its message in the handle, where weightmesh_message(handle) finds it. Without a handle, the
// message is stored for the calling thread instead. Any thread may call this.
#pragma once

#include "client/src/base/status.h"

namespace weightmesh::client {

// Returns the code of `status`, and keeps its message for this thread's weightmesh_message(NULL).
weightmesh_status RefuseWithoutHandle(Status status);

}  // namespace weightmesh::client
