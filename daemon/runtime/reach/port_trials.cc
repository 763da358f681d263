// Finds out whether any of some TCP ports accepts a connection, by non-blocking connects that the
// event loop watches (port_trials.h). It tells a data port behind a firewall from other failures.
#include "daemon/runtime/reach/port_trials.h"

#include <netdb.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"

namespace weightmesh {

PortTrials::~PortTrials() {
  for (const auto& [id, trial] : trials_) {
    for (const FileDescriptor& socket : trial.sockets) executor_->Unwatch(socket.get());
  }
}

void PortTrials::Try(const std::vector<std::string>& addresses, Done done) {
  if (addresses.empty()) return done("");
  if (trials_.size() >= kTrialsMax) return done("too many ports are tried at once; ask again");
  const uint64_t id = ++last_id_;
  Trial& trial = trials_[id];
  trial.done = std::move(done);
  auto timer = Timer::Create(executor_, [this, id] {
    End(id, absl::StrCat("no answer within ", absl::FormatDuration(kPatience)));
  });
  if (!timer.ok()) return End(id, std::string(timer.status().message()));
  trial.timer = *std::move(timer);
  trial.timer->Set(Executor::Now() + kPatience);
  int error = 0;
  for (const std::string& address : addresses) error = std::max(error, Connect(id, address));
  if (trial.sockets.empty()) End(id, strerror(error));
}

int PortTrials::Connect(uint64_t id, const std::string& address) {
  const absl::StatusOr<HostPort> parsed = ParseHostPort(address);
  if (!parsed.ok()) return EINVAL;
  const absl::StatusOr<AddressList> list = ResolveAddress(*parsed, AI_NUMERICHOST);
  if (!list.ok()) return EINVAL;
  const addrinfo* const found = list->get();

  FileDescriptor socket(::socket(found->ai_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket.valid()) return errno;
  if (connect(socket.get(), found->ai_addr, found->ai_addrlen) != 0 && errno != EINPROGRESS) {
    return errno;
  }
  const int fd = socket.get();
  if (!executor_->Watch(fd, EPOLLOUT, [this, id, fd](uint32_t) { OnAnswer(id, fd); }).ok()) {
    return EMFILE;
  }
  trials_.at(id).sockets.push_back(std::move(socket));
  return 0;
}

void PortTrials::OnAnswer(uint64_t id, int socket) {
  int error = 0;
  socklen_t size = sizeof error;
  getsockopt(socket, SOL_SOCKET, SO_ERROR, &error, &size);
  if (error == 0) return End(id, "");
  executor_->Unwatch(socket);
  std::vector<FileDescriptor>& sockets = trials_.at(id).sockets;
  std::erase_if(sockets, [socket](const FileDescriptor& one) { return one.get() == socket; });
  if (sockets.empty()) End(id, strerror(error));
}

void PortTrials::End(uint64_t id, std::string problem) {
  const auto ended = trials_.extract(id);
  for (const FileDescriptor& socket : ended.mapped().sockets) executor_->Unwatch(socket.get());
  ended.mapped().done(std::move(problem));
}

}  // namespace weightmesh
