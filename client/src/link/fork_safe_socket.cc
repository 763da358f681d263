// The list of open sockets, which a forked child closes.
#include "client/src/link/fork_safe_socket.h"

#include <fcntl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>

namespace weightmesh::client {

int AboveStandardStreams(int fd) {
  if (fd < 0 || fd > STDERR_FILENO) return fd;
  const int moved = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
  close(fd);
  if (moved < 0) errno = EMFILE;
  return moved;
}

std::string OpenFilesCure() {
  rlimit files{};
  getrlimit(RLIMIT_NOFILE, &files);
  return "this trainer may have " + std::to_string(files.rlim_cur) +
         " open files; close some, or raise its limit (ulimit -n)";
}

// The list of all sockets of the process; guarded by the ForkLock.
struct SocketRegistry {
  static inline ForkSafeSocket* first = nullptr;

  static void CloseInChild() {
    for (ForkSafeSocket* socket = first; socket != nullptr; socket = socket->next_) {
      if (socket->fd_ >= 0) close(socket->fd_);
      socket->fd_ = -1;
      socket->in_child_ = true;
    }
  }

  static void Add(ForkSafeSocket* socket) {
    CallInForkedChild(CloseInChild);
    const ForkLock lock;
    socket->next_ = first;
    if (first != nullptr) first->previous_ = socket;
    first = socket;
  }
  static void Remove(ForkSafeSocket* socket) {
    const ForkLock lock;
    if (socket->next_ != nullptr) socket->next_->previous_ = socket->previous_;
    (socket->previous_ != nullptr ? socket->previous_->next_ : first) = socket->next_;
  }
};

ForkSafeSocket::ForkSafeSocket() { SocketRegistry::Add(this); }

ForkSafeSocket::~ForkSafeSocket() {
  Close();
  SocketRegistry::Remove(this);
}

Status ForkSafeSocket::Open() {
  int error = 0;
  {
    const ForkLock lock;
    fd_ = AboveStandardStreams(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0));
    error = errno;
  }
  if (fd_ >= 0) return {};
  std::string text = "the system gives no socket for the attach: " + ErrnoText(error);
  if (error == EMFILE) text += "; " + OpenFilesCure();
  if (error == ENFILE) text += "; raise the machine's limit of open files (sysctl fs.file-max)";
  return Resources(text);
}

void ForkSafeSocket::Close() {
  const ForkLock lock;
  if (fd_ >= 0) close(fd_);
  fd_ = -1;
}

void ForkSafeSocket::Cut(const ForkLock&) {
  cut_ = true;
  if (fd_ >= 0) shutdown(fd_, SHUT_RDWR);
}

bool ForkSafeSocket::WasCut() const {
  const ForkLock lock;
  return cut_;
}

}  // namespace weightmesh::client
