// A daemon that fails leaves the cause where people look: in its last line, and in the failure note
// (proto/failure_note.h), from which trainers quote. This includes limits at which gRPC and UCX
// would hang, or abort without a word. The state belongs to the process, as signal handlers use it.
#pragma once

#include <cstddef>
#include <string>

#include "absl/status/status.h"

namespace weightmesh {

// From now on an abort for lack of memory, descriptors or threads says so, and so does the end at
// the limit of processor time. Writes the note beside `attach_socket`; none if that is empty. Call
// it once, before there are other threads.
void ExplainFailures(const std::string& attach_socket);

// Returns `failure` together with what the daemon's surroundings lack, and writes that into the
// note, unless another daemon has the socket. Main thread, after the daemon has closed its socket.
absl::Status NoteFailure(const absl::Status& failure);

// Any thread, when it has failed to start another one. The daemon needs every thread that the main
// thread starts, so there this ends the process with status 1. Elsewhere it logs the cause.
void NoteNoThread(size_t stack_bytes);

}  // namespace weightmesh
