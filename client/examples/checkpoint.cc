// Writes and reads the checkpoint file of letter_trainer, the example trainer in C++. The file is a
// CheckpointHead followed by the raw weights.
//
// The header ends with a weightmesh_record, the state of the library's sync schedule. That struct
// begins with its own size, and a later release may make it longer, so the header's length varies.
#include "client/examples/checkpoint.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <random>
#include <sstream>
#include <stdexcept>

namespace letter {

namespace {

// The header's length in the file. An unused record has the size 0, and only that field is stored.
size_t HeadBytes(const CheckpointHead& head) {
  return offsetof(CheckpointHead, record) + std::max(head.record.struct_size, sizeof(size_t));
}

// Gives the open file `draft` the group, the access list and the mode of `original` at `path`. If
// one of them cannot be set, the draft stays private to its owner.
void CopyAccess(const std::string& path, const struct stat& original, int draft) {
  constexpr char kAccessList[] = "system.posix_acl_access";
  constexpr size_t kAccessListBytesMax = 65536;                // the limit of Linux
  if (fchown(draft, original.st_uid, original.st_gid) != 0 &&  // only root may set the owner
      fchown(draft, static_cast<uid_t>(-1), original.st_gid) != 0) {
    return;
  }
  std::string list(kAccessListBytesMax, '\0');
  const ssize_t bytes = getxattr(path.c_str(), kAccessList, list.data(), list.size());
  if (bytes <= 0) {
    fremovexattr(draft, kAccessList);  // the folder may have passed one on
  } else if (fsetxattr(draft, kAccessList, list.data(), static_cast<size_t>(bytes), 0) != 0) {
    return;
  }
  fchmod(draft, original.st_mode & 0777);
}

// Creates a file that is at no time open to more users than the one at `path`, which it will
// replace. Returns null, with errno set, if that fails.
std::FILE* CreateDraft(const std::string& draft, const std::string& path) {
  struct stat original {};
  const bool replaces = stat(path.c_str(), &original) == 0;
  const int file =
      open(draft.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, replaces ? 0600 : 0666);
  if (file < 0) return nullptr;
  if (replaces) CopyAccess(path, original, file);
  return fdopen(file, "wb");
}

}  // namespace

// Writes a temporary file and renames it, so that no reader sees a partial one. Returns an error
// message, or "".
std::string WriteCheckpoint(const std::string& path, const CheckpointHead& head,
                            std::span<const float> weights) {
  const std::string draft = path + "." + std::to_string(std::random_device()());
  if (std::FILE* const file = CreateDraft(draft, path)) {
    const bool is_whole =
        std::fwrite(&head, HeadBytes(head), 1, file) == 1 &&
        std::fwrite(weights.data(), sizeof(float), weights.size(), file) == weights.size();
    const bool is_closed = std::fclose(file) == 0;
    if (is_whole && is_closed && std::rename(draft.c_str(), path.c_str()) == 0) return "";
  }
  const std::string reason = std::strerror(errno);
  std::remove(draft.c_str());
  return "cannot write '" + path + "': " + reason + "; give another path with --checkpoint";
}

// Returns false if there is no file. The size of the weights is known, so the header is all that
// comes before them. `head` brings the present options, which must match the file's.
bool ReadCheckpoint(const std::string& path, CheckpointHead* head, std::span<float> weights) {
  const std::ifstream file(path, std::ios::binary);
  if (!file && errno == ENOENT) return false;
  const std::string bytes = (std::ostringstream() << file.rdbuf()).str();
  const size_t head_bytes = bytes.size() - std::min(bytes.size(), weights.size_bytes());
  CheckpointHead found;
  bytes.copy(reinterpret_cast<char*>(&found), std::min(head_bytes, sizeof found));
  const bool is_whole = head_bytes == HeadBytes(found);
  if (!is_whole || found.seed != head->seed || found.rounds != head->rounds) {
    throw std::runtime_error(
        "checkpoint '" + path +
        (is_whole ? "' is of another --seed or --rounds" : "' cannot be read, or is damaged") +
        "; remove it, or give another path with --checkpoint");
  }
  found.record.struct_size = std::min(found.record.struct_size, sizeof found.record);
  *head = found;
  bytes.copy(reinterpret_cast<char*>(weights.data()), weights.size_bytes(), head_bytes);
  return true;
}

}  // namespace letter
