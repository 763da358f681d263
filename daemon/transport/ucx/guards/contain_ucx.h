// ContainUcx: undoes what UCX does to the whole process when it is loaded.
#pragma once

#include <string>

#include "absl/status/status.h"

namespace weightmesh {

// Removes UCX's signal handlers. They keep a crashed process alive for a debugger, or print to
// standard output, and SIGHUP turns on UCX's debug log.
//
// Sends UCX's warnings and errors to `log`, from any thread, instead of standard output. The daemon
// writes them as debug lines, since this transport reports the important ones itself. Other
// messages, which the user turns on by UCX_LOG_LEVEL, still go where UCX writes them.
//
// `gpu_failed`: the line tells of a call of CUDA's driver that failed. UCX may end the process next
// (ucs_fatal), and does not say then that a GPU was the cause.
//
// `warn`, if given, gets the first line that names the limit of locked memory, instead of `log`.
// UCX reaches that limit in the middle of its work, where no call of this transport fails.
//
// Call it once, before there are other threads.
void ContainUcx(void (*log)(const char* line, bool gpu_failed),
                void (*warn)(const char* line) = nullptr);

// While it lives, it keeps the first error that UCX logs on this thread: that one names the cause.
// It hears nothing without ContainUcx. Not nested.
class UcxErrorWatch {
 public:
  UcxErrorWatch();
  ~UcxErrorWatch();
  UcxErrorWatch(const UcxErrorWatch&) = delete;
  UcxErrorWatch& operator=(const UcxErrorWatch&) = delete;

  // `failure`, with that error, if there was one, at the end of its message.
  absl::Status AddTo(const absl::Status& failure) const;

 private:
  mutable std::string first_;  // written by UCX's log, also in a const watch
};

}  // namespace weightmesh
