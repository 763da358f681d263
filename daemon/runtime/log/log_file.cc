// Writes each line with one system call, so that lines of several processes never mix.
#include "daemon/runtime/log/log_file.h"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <string>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

std::string DescribeLoss(int error) {
  const char* cure = "give another file (log.file, --log-file)";
  if (error == ENOSPC || error == EDQUOT) cure = "free some space there";
  if (error == EFBIG) cure = "rotate it, or raise the file size limit (ulimit -f, LimitFSIZE=)";
  return absl::StrCat(std::strerror(error), "; ", cure);
}

}  // namespace

absl::Status LogFile::Reopen() {
  // Does not create the folder, since that would hide a misspelt path.
  FileDescriptor file(
      open(path_.c_str(), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC | O_NOCTTY, 0600));
  if (!file.valid()) {
    const absl::Status status =
        absl::ErrnoToStatus(errno, absl::StrCat("the log file ", path_, " cannot be written"));
    return absl::Status(status.code(), absl::StrCat(status.message(),
                                                    "; create its folder, or give another file "
                                                    "(log.file, --log-file)"));
  }
  std::lock_guard<std::mutex> lock(mutex_);
  file_ = std::move(file);
  return absl::OkStatus();
}

void LogFile::sink_it_(const spdlog::details::log_msg& message) {
  spdlog::memory_buf_t line;
  formatter_->format(message, line);
  for (size_t done = 0;
       done < line.size();) {  // after a short write, the next one gives the reason
    const ssize_t written = write(file_.get(), line.data() + done, line.size() - done);
    if (written <= 0) throw spdlog::spdlog_ex(DescribeLoss(errno));
    done += static_cast<size_t>(written);
  }
}

}  // namespace weightmesh
