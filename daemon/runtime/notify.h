// Notifier: reports the daemon's state to the service manager or a launcher, by systemd's sd_notify
// protocol. Any thread; does not block.
#pragma once

#include <sys/types.h>

#include <atomic>
#include <string>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {

class Notifier {
 public:
  // `socket` is the value of NOTIFY_SOCKET: the path of a datagram socket, or "@name" for an
  // abstract one. If it is empty, all calls do nothing.
  explicit Notifier(std::string socket);

  // The daemon serves, with its control plane at `listening` ("host:port"). Sends READY=1, and
  // WEIGHTMESH_LISTENING= for a launcher.
  absl::Status Ready(absl::string_view listening);
  // The daemon is still starting; `text` tells people why. Asks the manager to wait another 30 s.
  absl::Status Starting(absl::string_view text);
  // The daemon works. The manager wants to hear this every AliveInterval. After Stopping it also
  // asks for another 30 s, because a drain goes on as long as data moves.
  absl::Status Alive();
  // The daemon has begun to stop, and needs at most `limit` for it.
  absl::Status Stopping(absl::Duration limit);

 private:
  // Unavailable: no process reads the socket; InvalidArgument: `socket` is not an address. The
  // caller should only log an error, since the daemon can run without its manager.
  absl::Status Send(absl::string_view message);

  const std::string socket_;
  FileDescriptor descriptor_;
  std::atomic<bool> is_stopping_{false};
};

// How often to call Notifier::Alive: three times in the interval after which the manager would kill
// the daemon. Infinite if it watches none, or another process. The arguments are the values of
// WATCHDOG_USEC and WATCHDOG_PID, and this process.
absl::Duration AliveInterval(const std::string& watchdog_usec, const std::string& watchdog_pid,
                             pid_t self);

}  // namespace weightmesh
