// AttachListener: a listening Unix stream socket. Only one live daemon can own its path.
#pragma once

#include <sys/stat.h>
#include <sys/types.h>

#include <memory>
#include <optional>
#include <string>

#include "absl/functional/function_ref.h"
#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/attach/attach_policy.h"

namespace weightmesh {

class AttachListener {
 public:
  // The longest possible path of a Unix socket.
  static constexpr size_t kPathBytesMax = 107;

  // Creates the socket and its folder. The mode is 0600; with a `group` the socket belongs to that
  // group and the mode is 0660. Replaces the socket of a dead daemon. AlreadyExists: a live daemon
  // has the path; InvalidArgument: the path is empty or too long; FailedPrecondition: the path is
  // something else than a socket; PermissionDenied.
  static absl::StatusOr<std::unique_ptr<AttachListener>> Listen(
      const std::string& path, const std::optional<AttachGroup>& group = std::nullopt);

  // Removes the socket, unless another one has replaced it.
  ~AttachListener();
  AttachListener(const AttachListener&) = delete;
  AttachListener& operator=(const AttachListener&) = delete;

  // Readable when a trainer connects. Non-blocking.
  int descriptor() const { return socket_.get(); }

  // Accepts one connection; its socket is non-blocking and closes on exec. Unavailable: no trainer
  // waits; ResourceExhausted: descriptors ran out.
  absl::StatusOr<FileDescriptor> Accept();

  // For when descriptors have run out: accepts one connection in the place of a spare descriptor,
  // passes it to `refuse`, and closes it. Returns false if even that is impossible.
  bool AcceptToRefuse(absl::FunctionRef<void(int socket)> refuse);

  // Has an edge when the socket's file may have been deleted. -1 if the system gives no inotify.
  int changes() const { return changes_.get(); }

  // A new listener at the same path if the file is gone, as after a cleaning of /tmp; otherwise
  // null. Errors as for Listen.
  absl::StatusOr<std::unique_ptr<AttachListener>> ListenAgainIfDeleted() const;

 private:
  AttachListener(std::string path, std::optional<AttachGroup> group, FileDescriptor lock,
                 FileDescriptor socket, struct stat own);

  // REQUIRES: `lock` holds the path.
  static absl::StatusOr<std::unique_ptr<AttachListener>> Bind(
      const std::string& path, const std::optional<AttachGroup>& group, FileDescriptor lock);

  const std::string path_;
  const std::optional<AttachGroup> group_;
  const FileDescriptor
      lock_;  // held by the owner of the path, so that two cannot replace one socket
  const FileDescriptor socket_;
  const struct stat own_;
  FileDescriptor spare_;
  const FileDescriptor changes_;
};

}  // namespace weightmesh
