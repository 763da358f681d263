// Error reporting for C functions that have no handle in which to store their message. It is kept
// for the calling thread instead. Any thread.
#pragma once

#include "client/src/base/status.h"

namespace weightmesh::client {

// Returns the code of `status`, and keeps its message for this thread's weightmesh_message(NULL).
weightmesh_status RefuseWithoutHandle(Status status);

}  // namespace weightmesh::client
