// Wraps a stream socket as a Pipe (transport/stream/pipe.h), the interface that the gRPC streams
// between daemons have, too. A *tunnel* to a daemon that cannot be dialed begins and ends at a
// local socket, and with this wrapper one piece of code can copy between any two of its parts.
//
// A Pipe carries *frames*, each with a head and data. Here they are just the socket's bytes: they
// have no heads, and their boundaries mean nothing.
#pragma once

#include <memory>

#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

// `socket` must be non-blocking, and may still be connecting. From SetWake on, the pipe must be
// used and destroyed on the thread of the event loop `executor`.
std::shared_ptr<Pipe> PipeOverSocket(FileDescriptor socket, Executor* executor);

}  // namespace weightmesh
