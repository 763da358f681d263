// Wraps a stream socket as a Pipe (transport/stream/pipe.h), so that a tunnel can splice it to a
// gRPC stream. Its frames are just the socket's bytes: they have no heads, and their sizes mean
// nothing.
#pragma once

#include <memory>

#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

// `socket` does not block, and may still be connecting. From SetWake on, the pipe must be used and
// destroyed on the thread of `executor`.
std::shared_ptr<Pipe> PipeOverSocket(FileDescriptor socket, Executor* executor);

}  // namespace weightmesh
