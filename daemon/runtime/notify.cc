// Datagrams of sd_notify(3).
#include "daemon/runtime/notify.h"

#include <sys/socket.h>
#include <sys/un.h>

#include <cerrno>
#include <cstddef>
#include <cstring>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_replace.h"

namespace weightmesh {

Notifier::Notifier(std::string socket) : socket_(std::move(socket)) {
  if (!socket_.empty()) {
    descriptor_ = FileDescriptor(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  }
}

absl::Status Notifier::Ready(absl::string_view listening) {
  return Send(absl::StrCat("READY=1\nWEIGHTMESH_LISTENING=", listening, "\n"));
}

absl::Status Notifier::Starting(absl::string_view text) {
  // A line break in `text` would start another variable.
  return Send(absl::StrCat("STATUS=", absl::StrReplaceAll(text, {{"\n", " "}}),
                           "\nEXTEND_TIMEOUT_USEC=30000000\n"));
}

absl::Status Notifier::Alive() {
  return Send(is_stopping_ ? "WATCHDOG=1\nEXTEND_TIMEOUT_USEC=30000000\n" : "WATCHDOG=1\n");
}

absl::Status Notifier::Stopping(absl::Duration limit) {
  is_stopping_ = true;
  return Send(
      absl::StrCat("STOPPING=1\nEXTEND_TIMEOUT_USEC=", absl::ToInt64Microseconds(limit), "\n"));
}

absl::Status Notifier::Send(absl::string_view message) {
  if (socket_.empty()) return absl::OkStatus();
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const bool abstract = socket_[0] == '@';
  if ((!abstract && socket_[0] != '/') || socket_.size() >= sizeof(address.sun_path)) {
    return absl::InvalidArgumentError(absl::StrCat("NOTIFY_SOCKET is \"", socket_,
                                                   "\"; it must be an absolute path or @name of "
                                                   "at most ",
                                                   sizeof(address.sun_path) - 1, " bytes"));
  }
  std::memcpy(address.sun_path, socket_.data(), socket_.size());
  if (abstract) address.sun_path[0] = '\0';
  // An abstract name has no final zero; `size` gives its end.
  const socklen_t size =
      static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + socket_.size() + (abstract ? 0 : 1));
  const ssize_t sent =
      sendto(descriptor_.get(), message.data(), message.size(), MSG_NOSIGNAL | MSG_DONTWAIT,
             reinterpret_cast<sockaddr*>(&address), size);
  if (sent == static_cast<ssize_t>(message.size())) return absl::OkStatus();
  return absl::UnavailableError(absl::StrCat("NOTIFY_SOCKET ", socket_, ": ", strerror(errno)));
}

absl::Duration AliveInterval(const std::string& watchdog_usec, const std::string& watchdog_pid,
                             pid_t self) {
  int64_t usec = 0;
  if (!absl::SimpleAtoi(watchdog_usec, &usec) || usec <= 0) return absl::InfiniteDuration();
  if (!watchdog_pid.empty() && watchdog_pid != absl::StrCat(self)) return absl::InfiniteDuration();
  return absl::Microseconds(usec) / 3;
}

}  // namespace weightmesh
