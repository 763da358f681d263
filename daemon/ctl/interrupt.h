// Interrupt: lets the main loop ask whether Ctrl-C was pressed.
#pragma once

#include <signal.h>
#include <time.h>

#include "absl/time/time.h"

namespace weightmesh::ctl {

class Interrupt {
 public:
  // Blocks SIGINT for this thread and all threads that it starts. Create it before any other
  // thread.
  Interrupt() {
    sigemptyset(&signals_);
    sigaddset(&signals_, SIGINT);
    pthread_sigmask(SIG_BLOCK, &signals_, nullptr);
  }

  // Sleeps for `duration` or until Ctrl-C. Returns whether Ctrl-C was pressed, now or earlier.
  bool Wait(absl::Duration duration) {
    const timespec timeout = absl::ToTimespec(duration);
    came_ = came_ || sigtimedwait(&signals_, nullptr, &timeout) > 0;
    return came_;
  }
  bool came() { return Wait(absl::ZeroDuration()); }

 private:
  sigset_t signals_;
  bool came_ = false;
};

}  // namespace weightmesh::ctl
