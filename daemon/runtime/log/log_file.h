// LogFile: a log file that can be opened again after log rotation. Any thread.
#pragma once

#include <spdlog/sinks/base_sink.h>

#include <mutex>
#include <string>
#include <utility>

#include "absl/status/status.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {

class LogFile final : public spdlog::sinks::base_sink<std::mutex> {
 public:
  // Call Reopen before the first line.
  explicit LogFile(std::string path) : path_(std::move(path)) {}

  // Opens the file at the path, and creates it with mode 0600 if it is missing. After an error
  // lines still go to the old file; the message names the file and says what to do.
  absl::Status Reopen();

 private:
  // Throws spdlog_ex if a line is lost, as spdlog expects.
  void sink_it_(const spdlog::details::log_msg& message) override;
  void flush_() override {}  // each line is written at once

  const std::string path_;
  FileDescriptor file_;
};

}  // namespace weightmesh
