// Makes a daemon that fails or crashes say why. It leaves the cause in its last log line, and in
// the *failure note*, a file beside its Unix socket from which the trainers quote
// (proto/failure_note.h). That includes resource limits at which gRPC and UCX would hang, or abort
// without a word. The state is global, because signal handlers use it.
#pragma once

#include <cstddef>
#include <string>

#include "absl/status/status.h"

namespace weightmesh {

// Installs the signal handlers. From now on an abort for lack of memory, descriptors or threads
// says so, and so does the end at the limit of processor time. The note goes beside
// `attach_socket`, and there is none if that is empty. Call it once, before there are other
// threads.
void ExplainFailures(const std::string& attach_socket);

// For an ordinary error that ends the daemon. Returns `failure` with hints about its environment,
// such as an unmounted /sys. Writes that into the note, unless another daemon has the socket. Main
// thread, after the daemon has closed its socket.
absl::Status NoteFailure(const absl::Status& failure);

// Call it on a thread that has failed to start another one. On the main thread this ends the
// process with status 1, because the daemon needs every thread started there. Elsewhere it logs the
// cause.
void NoteNoThread(size_t stack_bytes);

}  // namespace weightmesh
