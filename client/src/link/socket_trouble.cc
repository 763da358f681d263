// Explains why a trainer cannot connect to its daemon's Unix socket, with advice for the user. The
// errno alone does not tell a daemon that was never started from one that has crashed, or from a
// container that has mounted the wrong thing. So this file examines the socket file, the
// permissions of its folders, the kernel's list of listening sockets, and the note that a failed
// daemon leaves beside its socket.
//
// After a failed connect, the library calls WhyNobodyAnswers for ENOENT, ENOTDIR and ECONNREFUSED,
// and WhyAccessIsDenied for EACCES and EPERM. Both return the text for the user. `attach_socket`
// and `attach_group` in those texts are settings of the daemon, weightmeshd.
#include "client/src/link/socket_trouble.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdio>
#include <ctime>
#include <memory>
#include <string_view>

#include "client/src/base/unique_fd.h"
#include "proto/failure_note.h"

namespace weightmesh::client {
namespace {

constexpr char kStartIt[] =
    "use `weightmesh run`, or in a notebook weightmesh.launch(); or start the daemon, or set "
    "socket_path or WEIGHTMESH_SOCKET";
constexpr char kMountTheFolder[] = "mount the socket's folder instead of the file";

std::string FolderOf(const std::string& path) {
  const size_t slash = path.rfind('/');
  if (slash == std::string::npos) return ".";
  return path.substr(0, std::max<size_t>(slash, 1));
}

// Whether something is mounted at `path`. It is always false before Linux 5.8.
bool IsMountPoint(const std::string& path) {
  constexpr unsigned kMountRoot = 0x2000;  // STATX_ATTR_MOUNT_ROOT, which old headers lack
  struct statx found {};
  return statx(AT_FDCWD, path.c_str(), 0, 0, &found) == 0 &&
         (found.stx_attributes & kMountRoot) != 0;
}

std::string OwnerAndMode(const struct stat& file) {
  std::array<char, 64> text{};
  std::snprintf(text.data(), text.size(), "user %u, group %u, mode %04o", file.st_uid, file.st_gid,
                file.st_mode & 07777);
  return text.data();
}

// Whether a process of this network namespace listens under that name, whatever has become of the
// file.
bool HasListener(const std::string& path) {
  const std::unique_ptr<FILE, int (*)(FILE*)> sockets(std::fopen("/proc/net/unix", "re"),
                                                      std::fclose);
  if (sockets == nullptr || !path.starts_with('/')) return false;
  constexpr std::string_view kListensOnStream = " 00010000 0001 01 ";  // flags, type and state
  const std::string ending = " " + path + "\n";
  std::array<char, 256> buffer{};
  while (std::fgets(buffer.data(), buffer.size(), sockets.get()) != nullptr) {
    const std::string_view line = buffer.data();
    if (line.ends_with(ending) && line.contains(kListensOnStream)) return true;
  }
  return false;
}

// A daemon that fails writes the reason into a file beside its socket. This returns a message with
// that reason, without control characters, or "" if there is no such file.
std::string LastFailure(const std::string& socket_path) {
  const std::string path = socket_path + failure_note::kEnding;
  const UniqueFd note(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOFOLLOW));
  struct stat file {};
  if (!note.valid() || fstat(note.get(), &file) != 0 || !S_ISREG(file.st_mode)) return "";
  std::string text(failure_note::kBytesMax, '\0');
  text.resize(
      static_cast<size_t>(std::max<ssize_t>(read(note.get(), text.data(), text.size()), 0)));
  std::erase_if(text, [](unsigned char letter) { return letter < ' ' || letter == 0x7f; });
  if (text.empty()) return "";
  std::tm utc{};
  std::array<char, 32> time{};
  if (gmtime_r(&file.st_mtime, &utc) != nullptr) {
    std::strftime(time.data(), time.size(), "%Y-%m-%dT%H:%M:%SZ", &utc);
  }
  return std::string("the daemon failed at ") + time.data() + " (" + text +
         "): mend that, and start the daemon again";
}

// Why no daemon can ever be reached through `file`; empty if one could.
std::string WhatIsWrongWith(const std::string& path, const struct stat& file) {
  if (S_ISDIR(file.st_mode)) {
    return std::string(
               "that is a directory, not a socket: name the socket in it. Docker makes such a "
               "directory if it is to mount a file that does not exist; then remove it, and ") +
           kMountTheFolder;
  }
  if (!S_ISSOCK(file.st_mode)) {
    return "that file is not a socket: set socket_path or WEIGHTMESH_SOCKET to the daemon's "
           "attach_socket";
  }
  // Only a mount can lead to a file that has no name any more.
  if (file.st_nlink == 0) {
    return std::string(
               "the socket file itself is mounted here, and has been deleted or replaced outside, "
               "as at each restart of the daemon: ") +
           kMountTheFolder + ", and restart this container";
  }
  if (IsMountPoint(path)) {
    return std::string(
               "the socket file itself is mounted here, and its daemon has ended. A new daemon "
               "makes a new socket, which this mount does not show: ") +
           kMountTheFolder;
  }
  return "";
}

}  // namespace

// Checks the possible causes from the most specific to the most general.
std::string WhyNobodyAnswers(const std::string& socket_path) {
  struct stat file {};
  const bool exists = stat(socket_path.c_str(), &file) == 0;
  if (std::string wrong = exists ? WhatIsWrongWith(socket_path, file) : ""; !wrong.empty()) {
    return wrong;
  }
  const std::string folder = FolderOf(socket_path);
  const bool has_folder = stat(folder.c_str(), &file) == 0 && S_ISDIR(file.st_mode);
  // `file` now describes the folder. A link count of 0 means that it has been deleted.
  if (has_folder && file.st_nlink == 0) {
    return "the socket's folder has been deleted or replaced, and this process still has the old "
           "one, as a mount or as its working directory: restart the trainer or its container, and "
           "keep the folder when the daemon stops (RuntimeDirectoryPreserve=yes)";
  }
  if (HasListener(socket_path)) {
    return "a daemon listens under that name, but this process does not see its socket. If the "
           "file was deleted, the daemon makes it again in a moment. Otherwise the two see other "
           "files (a container, PrivateTmp=): mount the socket's folder for both";
  }
  if (std::string failure = LastFailure(socket_path); !failure.empty()) return failure;
  if (exists) {
    return "the socket is left from a daemon that was killed or has crashed; its log or the "
           "kernel's (out of memory?) says why: start the daemon again";
  }
  if (has_folder) return kStartIt;
  return "there is no folder " + folder + ": " + kStartIt + "; in a container, mount that folder";
}

// Finds out whether the socket's own mode or one of its folders bars this user.
std::string WhyAccessIsDenied(const std::string& socket_path) {
  const std::string user = "user " + std::to_string(geteuid());
  struct stat file {};
  if (stat(socket_path.c_str(), &file) == 0) {
    if (std::string wrong = WhatIsWrongWith(socket_path, file); !wrong.empty()) return wrong;
    // Connecting to a Unix socket needs write permission on it.
    if (faccessat(AT_FDCWD, socket_path.c_str(), W_OK, AT_EACCESS) == 0) {
      return "the socket's mode allows it, so a security policy forbids it: look at the log of "
             "SELinux or AppArmor";
    }
    return "the socket has " + OwnerAndMode(file) + ", and this is " + user +
           ": run the trainer as the daemon's user, or set attach_group of weightmeshd to a group "
           "of this user";
  }
  // The innermost folder that can be looked at is the one that bars the way.
  std::string folder = FolderOf(socket_path);
  while (stat(folder.c_str(), &file) != 0) {
    if (folder == FolderOf(folder)) return user + " may not enter the working directory: change it";
    folder = FolderOf(folder);
  }
  // This folder may be entered, so the next part of the path must be a symbolic link into one that
  // may not.
  if (faccessat(AT_FDCWD, folder.c_str(), X_OK, AT_EACCESS) == 0) {
    return "a link in " + folder + " leads through a folder that " + user +
           " may not enter: allow that (chmod +x), or give attach_socket of weightmeshd another "
           "one";
  }
  return user + " may not enter the folder " + folder + " (" + OwnerAndMode(file) +
         "): allow that (chmod +x), or give attach_socket of weightmeshd another folder";
}

}  // namespace weightmesh::client
