// Locks the path, removes the socket of a dead daemon, and binds a new one.
#include "daemon/runtime/attach/attach_listener.h"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <system_error>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/runtime/surroundings/shortage.h"
#include "proto/failure_note.h"

namespace weightmesh {
namespace {

constexpr int kBacklog = 128;

// The status for `what` that failed at `path` with `error`.
absl::Status Failure(absl::string_view what, const std::string& path, int error) {
  const std::string text = absl::StrCat(what, " ", path, ": ", std::strerror(error));
  switch (error) {
    case EACCES:
    case EPERM:
    case EROFS:
      return absl::PermissionDeniedError(absl::StrCat(
          text,
          "; give attach_socket a folder that this user may write, or set RuntimeDirectory="));
    case EMFILE:
    case ENFILE:
      return absl::ResourceExhaustedError(
          absl::StrCat(what, " ", path, ": ", DescribeDescriptorError(error)));
    case EBUSY:
      return absl::FailedPreconditionError(
          absl::StrCat(text, "; the socket file itself is mounted here: mount its folder instead"));
    case ENOSPC:
    case EDQUOT:
      return absl::ResourceExhaustedError(
          absl::StrCat(text, "; free some space there, or give attach_socket another path"));
    default:
      return absl::FailedPreconditionError(absl::StrCat(text, "; give attach_socket another path"));
  }
}

absl::Status InUse(const std::string& path) {
  return absl::AlreadyExistsError(
      absl::StrCat("another daemon listens at ", path,
                   "; stop it, or give attach_socket of this one another path"));
}

sockaddr_un AddressOf(const std::string& path) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  std::memcpy(address.sun_path, path.data(), path.size());  // Listen has checked the length
  return address;
}

FileDescriptor NewSocket() {
  return FileDescriptor(::socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
}

// Creates the missing folders above `path`. Whatever the umask is, everybody may pass through them
// and only this user may change them: the socket's own mode decides who may connect.
absl::Status CreateFolder(const std::string& path) {
  const std::string folder = std::filesystem::path(path).parent_path();
  struct stat found {};
  if (folder.empty() || ::stat(folder.c_str(), &found) == 0) return absl::OkStatus();
  if (absl::Status above = CreateFolder(folder); !above.ok()) return above;
  if (::mkdir(folder.c_str(), 0755) != 0) {
    return errno == EEXIST ? absl::OkStatus() : Failure("cannot create the folder", folder, errno);
  }
  std::error_code error;
  std::filesystem::permissions(
      folder, std::filesystem::perms::group_exec | std::filesystem::perms::others_exec,
      std::filesystem::perm_options::add, error);
  return error ? Failure("cannot set the mode of", folder, error.value()) : absl::OkStatus();
}

bool IsFileAt(const std::string& path, const struct stat& file) {
  struct stat found {};
  return ::lstat(path.c_str(), &found) == 0 && found.st_dev == file.st_dev &&
         found.st_ino == file.st_ino;
}

absl::StatusOr<FileDescriptor> LockPath(const std::string& path) {
  const std::string lock_path = path + ".lock";
  FileDescriptor lock(::open(lock_path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600));
  if (!lock.valid()) return Failure("cannot open", lock_path, errno);
  if (::flock(lock.get(), LOCK_EX | LOCK_NB) != 0) {
    return errno == EWOULDBLOCK ? InUse(path) : Failure("cannot lock", lock_path, errno);
  }
  return lock;
}

// Removes a socket if no process listens on it. REQUIRES: the path is locked.
absl::Status RemoveStale(const std::string& path) {
  struct stat found {};
  if (::lstat(path.c_str(), &found) != 0) {
    return errno == ENOENT ? absl::OkStatus() : Failure("cannot look at", path, errno);
  }
  if (S_ISDIR(found.st_mode)) {
    return absl::FailedPreconditionError(absl::StrCat(
        path,
        " exists and is not a socket but a directory; remove it, or give attach_socket another "
        "path. Docker makes such a directory if it is to mount a file that does not exist: mount "
        "the socket's folder instead"));
  }
  if (!S_ISSOCK(found.st_mode)) {
    return absl::FailedPreconditionError(absl::StrCat(
        path, " exists and is not a socket; remove it, or give attach_socket another path"));
  }
  const FileDescriptor probe = NewSocket();
  if (!probe.valid()) return Failure("cannot create a socket for", path, errno);
  const sockaddr_un address = AddressOf(path);
  if (::connect(probe.get(), reinterpret_cast<const sockaddr*>(&address), sizeof address) == 0 ||
      errno == EAGAIN) {  // EAGAIN: a process listens, but its queue is full
    return InUse(path);
  }
  if (errno != ECONNREFUSED) return Failure("cannot connect to", path, errno);
  if (::unlink(path.c_str()) != 0 && errno != ENOENT) return Failure("cannot remove", path, errno);
  return absl::OkStatus();
}

// Sets the group before the mode, so that the old group never gets access.
absl::Status GiveToGroup(const std::string& path, const AttachGroup& group) {
  if (::lchown(path.c_str(), static_cast<uid_t>(-1), group.id) != 0) {
    return absl::PermissionDeniedError(
        absl::StrCat("cannot give ", path, " to attach_group ", group.name, " (", group.id,
                     "): ", std::strerror(errno),
                     "; add the daemon's user to that group, or name a group that it is in"));
  }
  if (::chmod(path.c_str(), 0660) != 0) return Failure("cannot set the mode of", path, errno);
  return absl::OkStatus();
}

}  // namespace

absl::StatusOr<std::unique_ptr<AttachListener>> AttachListener::Listen(
    const std::string& path, const std::optional<AttachGroup>& group) {
  if (path.empty() || path.size() > kPathBytesMax || path.find('\0') != std::string::npos) {
    return absl::InvalidArgumentError(
        absl::StrCat("attach_socket has ", path.size(), " bytes: '", path,
                     "'; a Unix socket's path has between 1 and ", kPathBytesMax));
  }
  if (absl::Status folder = CreateFolder(path); !folder.ok()) return folder;
  absl::StatusOr<FileDescriptor> lock = LockPath(path);
  if (!lock.ok()) return lock.status();
  return Bind(path, group, *std::move(lock));
}

absl::StatusOr<std::unique_ptr<AttachListener>> AttachListener::ListenAgainIfDeleted() const {
  std::array<char, 4096> events{};
  while (::read(changes_.get(), events.data(), events.size()) > 0) {
  }
  struct stat file {};
  if (::lstat(path_.c_str(), &file) == 0 || errno != ENOENT) return nullptr;
  if (::fstat(lock_.get(), &file) != 0 || !IsFileAt(path_ + ".lock", file)) {
    return Listen(path_, group_);
  }
  FileDescriptor lock(::fcntl(lock_.get(), F_DUPFD_CLOEXEC, 0));
  if (!lock.valid()) return Failure("cannot lock", path_, errno);
  return Bind(path_, group_, std::move(lock));
}

absl::StatusOr<std::unique_ptr<AttachListener>> AttachListener::Bind(
    const std::string& path, const std::optional<AttachGroup>& group, FileDescriptor lock) {
  if (absl::Status stale = RemoveStale(path); !stale.ok()) return stale;

  FileDescriptor socket = NewSocket();
  if (!socket.valid()) return Failure("cannot create a socket for", path, errno);
  // Must come before bind, so that the file never has a wider mode.
  if (::fchmod(socket.get(), 0600) != 0) return Failure("cannot set the mode of", path, errno);
  const sockaddr_un address = AddressOf(path);
  if (::bind(socket.get(), reinterpret_cast<const sockaddr*>(&address), sizeof address) != 0) {
    return Failure("cannot bind", path, errno);
  }
  if (group.has_value()) {
    if (absl::Status given = GiveToGroup(path, *group); !given.ok()) {
      ::unlink(path.c_str());
      return given;
    }
  }
  struct stat own {};
  if (::lstat(path.c_str(), &own) != 0) return Failure("cannot look at", path, errno);
  if (::listen(socket.get(), kBacklog) != 0) return Failure("cannot listen at", path, errno);
  ::unlink((path + failure_note::kEnding).c_str());
  return std::unique_ptr<AttachListener>(
      new AttachListener(path, group, std::move(lock), std::move(socket), own));
}

AttachListener::AttachListener(std::string path, std::optional<AttachGroup> group,
                               FileDescriptor lock, FileDescriptor socket, struct stat own)
    : path_(std::move(path)),
      group_(std::move(group)),
      lock_(std::move(lock)),
      socket_(std::move(socket)),
      own_(own),
      spare_(NewSocket()),
      changes_(::inotify_init1(IN_NONBLOCK | IN_CLOEXEC)) {
  // The open socket keeps the inode, so a deletion shows only as a change of its count of links.
  ::inotify_add_watch(changes_.get(), path_.c_str(), IN_ATTRIB | IN_MOVE_SELF);
}

AttachListener::~AttachListener() {
  if (IsFileAt(path_, own_)) ::unlink(path_.c_str());
}

bool AttachListener::AcceptToRefuse(absl::FunctionRef<void(int socket)> refuse) {
  spare_.Reset();
  FileDescriptor accepted(::accept4(socket_.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
  const bool is_refused = accepted.valid();
  if (is_refused) refuse(accepted.get());
  accepted.Reset();
  spare_ = NewSocket();
  return is_refused;
}

absl::StatusOr<FileDescriptor> AttachListener::Accept() {
  if (!spare_.valid()) spare_ = NewSocket();
  while (true) {
    FileDescriptor accepted(
        ::accept4(socket_.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (accepted.valid()) return accepted;
    switch (errno) {
      case EINTR:
      case ECONNABORTED:
        continue;
      case EAGAIN:
        return absl::UnavailableError("no trainer waits");
      default:
        return absl::ResourceExhaustedError(
            absl::StrCat("cannot accept a trainer: ", DescribeDescriptorError(errno)));
    }
  }
}

}  // namespace weightmesh
