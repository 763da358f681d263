// Reads and writes the files node_id, generation and lock of the state directory.
#include "daemon/runtime/state/state.h"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <filesystem>
#include <system_error>

#include "absl/algorithm/container.h"
#include "absl/status/status.h"
#include "absl/strings/ascii.h"
#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/runtime/loop/random.h"
#include "daemon/runtime/state/durable_file.h"

namespace weightmesh {
namespace {

constexpr size_t kNodeIdFileBytesMax = 256;
constexpr char kGenerationFile[] = "generation";
constexpr size_t kGenerationFileBytesMax = 32;

// Others may pass through the new folders, because the attach socket may lie in one of them. The
// creation of `path` itself reports any error.
void CreateParents(const std::filesystem::path& path) {
  std::filesystem::path parent;
  // A path that ends in a slash has an empty last part.
  for (const auto& part : (path.has_filename() ? path : path.parent_path()).parent_path()) {
    parent /= part;
    mkdir(parent.c_str(), 0755);
  }
}

// A folder that mkdir or a restored backup has made is often open to other users. This closes the
// daemon's files, and the folder, too, unless it also holds other things, as /tmp does. Others may
// still pass through it to an attach socket. Errors are ignored, because a volume may belong to
// another user or have no modes.
void MakePrivate(const std::string& folder) {
  using std::filesystem::perms;
  constexpr perms kShared =
      perms::group_read | perms::group_write | perms::others_read | perms::others_write;
  std::error_code error;
  bool holds_other_things = false;
  for (std::filesystem::directory_iterator entry(folder, error), end; entry != end;
       entry.increment(error)) {
    const std::filesystem::path& file = entry->path();
    const std::string name = file.stem().string();  // without the ".new" of a draft
    const bool is_own = (!file.has_extension() || file.extension() == ".new") &&
                        (name == "lock" || absl::c_linear_search(kStateFiles, name));
    holds_other_things |= !is_own;
    if (is_own && !entry->is_symlink(error) && entry->is_regular_file(error)) {
      std::filesystem::permissions(file, kShared, std::filesystem::perm_options::remove, error);
    }
  }
  if (holds_other_things) return;
  std::filesystem::permissions(folder, kShared, std::filesystem::perm_options::remove, error);
}

// Locks the lock file by flock. Its content, the process id, is only for people.
absl::StatusOr<FileDescriptor> Lock(const std::string& folder) {
  const std::string path = folder + "/lock";
  FileDescriptor file(open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600));
  if (!file.valid()) return FileError("cannot create", path);
  if (flock(file.get(), LOCK_EX | LOCK_NB) != 0) {
    if (errno != EWOULDBLOCK) return FileError("cannot lock", path);
    char owner[32] = {};
    const ssize_t size = pread(file.get(), owner, sizeof(owner) - 1, 0);
    const absl::string_view text(owner, size > 0 ? static_cast<size_t>(size) : 0);
    return absl::FailedPreconditionError(absl::StrCat(
        "the state directory ", folder, " belongs to a running daemon (process ",
        absl::StripAsciiWhitespace(text), "); give this one its own with --state-directory"));
  }
  const std::string pid = absl::StrCat(getpid(), "\n");
  if (ftruncate(file.get(), 0) != 0) return FileError("cannot write", path);
  // A full disk must not keep a daemon from starting again.
  [[maybe_unused]] const ssize_t written = pwrite(file.get(), pid.data(), pid.size(), 0);
  return file;
}

absl::StatusOr<NodeId> ReadNodeId(const std::string& path) {
  const absl::StatusOr<std::string> text = ReadSmallFile(path, kNodeIdFileBytesMax);
  if (!text.ok() && !absl::IsOutOfRange(text.status())) return text.status();
  const absl::StatusOr<NodeId> id =
      text.ok() ? ParseNodeId(absl::StripAsciiWhitespace(*text)) : text.status();
  if (id.ok() && !id->IsZero()) return *id;
  return absl::FailedPreconditionError(
      absl::StrCat(path,
                   " is damaged: it must hold 32 hexadecimal digits, not all zero; restore "
                   "it, or delete it to give this daemon a new identity"));
}

absl::StatusOr<uint64_t> ReadGeneration(const std::string& path) {
  const absl::StatusOr<std::string> text = ReadSmallFile(path, kGenerationFileBytesMax);
  if (absl::IsNotFound(text.status())) return 0;
  if (!text.ok() && !absl::IsOutOfRange(text.status())) return text.status();
  uint64_t generation = 0;
  if (text.ok() && absl::SimpleAtoi(*text, &generation) && generation <= kGenerationMax) {
    return generation;
  }
  return absl::FailedPreconditionError(
      absl::StrCat(path, " is damaged: it must hold one number, at most ", kGenerationMax,
                   "; delete it, the other daemons know the number"));
}

}  // namespace

absl::Status WriteGeneration(const std::string& folder, uint64_t generation) {
  return ReplaceFile(folder, kGenerationFile, absl::StrCat(generation, "\n"));
}

absl::StatusOr<std::unique_ptr<StateDirectory>> StateDirectory::Open(const std::string& path) {
  CreateParents(path);
  if (mkdir(path.c_str(), 0700) != 0 && errno != EEXIST) {
    return FileError("cannot create the state directory", path);
  }
  absl::StatusOr<FileDescriptor> lock = Lock(path);
  if (!lock.ok()) return lock.status();
  MakePrivate(path);
  absl::StatusOr<NodeId> id = ReadNodeId(path + "/node_id");
  if (absl::IsNotFound(id.status())) {
    id = NodeId{RandomBits(), RandomBits()};
    if (absl::Status status = ReplaceFile(path, "node_id", id->ToString() + "\n"); !status.ok())
      return status;
  }
  if (!id.ok()) return id.status();
  const absl::StatusOr<uint64_t> generation = ReadGeneration(path + "/" + kGenerationFile);
  if (!generation.ok()) return generation.status();
  return std::unique_ptr<StateDirectory>(
      new StateDirectory(path, *std::move(lock), *id, *generation));
}

}  // namespace weightmesh
