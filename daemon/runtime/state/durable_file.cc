// Replaces a file by write, fsync, rename and fsync of the folder.
#include "daemon/runtime/state/durable_file.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>

#include "absl/strings/str_cat.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {

absl::Status FileError(absl::string_view what, const std::string& path) {
  if (errno == EMFILE || errno == ENFILE) {
    return absl::ResourceExhaustedError(
        absl::StrCat(what, " ", path, ": ", DescribeDescriptorError(errno)));
  }
  if (errno == EFBIG) {
    return absl::ResourceExhaustedError(absl::StrCat(
        what, " ", path, ": File too large; raise the file size limit (ulimit -f, LimitFSIZE=)"));
  }
  const bool full = errno == ENOSPC || errno == EDQUOT;
  const absl::Status status = absl::ErrnoToStatus(errno, absl::StrCat(what, " ", path));
  return absl::Status(status.code(),
                      absl::StrCat(status.message(), full ? "; free some space there, or" : ";",
                                   " give another state directory with --state-directory"));
}

absl::Status ReplaceFile(const std::string& folder, const std::string& name,
                         absl::string_view text) {
  const std::string path = folder + "/" + name;
  const std::string draft = path + ".new";
  unlink(draft.c_str());  // a leftover draft would pass on its mode, and a link would be followed
  {
    const FileDescriptor file(open(draft.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
    if (!file.valid()) return FileError("cannot create", draft);
    while (!text.empty()) {  // after a short write, the next one gives the reason
      const ssize_t written = write(file.get(), text.data(), text.size());
      if (written <= 0) return FileError("cannot write", draft);
      text.remove_prefix(static_cast<size_t>(written));
    }
    if (fsync(file.get()) != 0) return FileError("cannot write", draft);
  }
  if (rename(draft.c_str(), path.c_str()) != 0) return FileError("cannot write", path);
  const FileDescriptor directory(open(folder.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  if (!directory.valid() || fsync(directory.get()) != 0) return FileError("cannot sync", folder);
  return absl::OkStatus();
}

absl::StatusOr<std::string> ReadSmallFile(const std::string& path, size_t bytes_max) {
  // O_NONBLOCK: if the path is a pipe, do not wait for its other end.
  const FileDescriptor file(open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK));
  if (!file.valid()) return FileError("cannot read", path);
  std::string text(bytes_max + 1, '\0');
  size_t size = 0;
  while (size < text.size()) {
    const ssize_t more = read(file.get(), text.data() + size, text.size() - size);
    if (more < 0) return FileError("cannot read", path);
    if (more == 0) break;
    size += static_cast<size_t>(more);
  }
  if (size > bytes_max) {
    return absl::OutOfRangeError(absl::StrCat(path, " has more than ", bytes_max, " bytes"));
  }
  text.resize(size);
  return text;
}

}  // namespace weightmesh
