// Formats log lines as text or JSON, and opens the sinks.
#include "daemon/runtime/log/log.h"

#include <poll.h>
#include <spdlog/details/log_msg.h>
#include <spdlog/formatter.h>
#include <spdlog/logger.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <cstdio>
#include <ctime>
#include <memory>
#include <string>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_format.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/runtime/log/log_file.h"
#include "daemon/runtime/log/stderr_sink.h"
#include "proto/printable_text.h"

namespace weightmesh {
namespace {

// Time between two reports of lost lines.
constexpr absl::Duration kLostLinesInterval = absl::Minutes(1);
constexpr absl::string_view kReplacement = "\xEF\xBF\xBD";  // U+FFFD

// Appends `text` as valid UTF-8 without control characters. `json`: escapes it for a JSON string.
void AppendEscaped(absl::string_view text, bool json, std::string* line) {
  while (!text.empty()) {
    const utf8::Character first = utf8::FirstCharacter({text.data(), text.size()});
    if (PrintableCharacterBytes(text) > 0) {
      if (json && (first.code == '"' || first.code == '\\')) *line += '\\';
      line->append(text.data(), first.bytes);
    } else if (first.code == '\n') {
      *line += "\\n";
    } else if (first.code == '\t') {
      *line += "\\t";
    } else if (first.bytes > 0 && first.code <= 0xffff) {  // JSON's escape has four digits
      absl::StrAppendFormat(line, "\\u%04x", first.code);
    } else {
      absl::StrAppend(line, kReplacement);
    }
    text.remove_prefix(first.bytes == 0 ? 1 : first.bytes);
  }
}

const char* LevelName(spdlog::level::level_enum level) {
  switch (level) {
    case spdlog::level::trace:
    case spdlog::level::debug:
      return "debug";
    case spdlog::level::info:
      return "info";
    case spdlog::level::warn:
      return "warning";
    default:
      return "error";
  }
}

class LineFormatter : public spdlog::formatter {
 public:
  explicit LineFormatter(bool json) : json_(json) {}

  void format(const spdlog::details::log_msg& message, spdlog::memory_buf_t& out) override {
    const std::string time = absl::FormatTime("%Y-%m-%dT%H:%M:%E3SZ",
                                              absl::FromChrono(message.time), absl::UTCTimeZone());
    const absl::string_view payload(message.payload.data(), message.payload.size());
    std::string line;
    if (json_) {
      line = absl::StrCat("{\"time\":\"", time, "\",\"level\":\"", LevelName(message.level),
                          "\",\"message\":\"");
      AppendEscaped(payload, true, &line);
      line += "\"}\n";
    } else {
      line = absl::StrCat(time, " ", LevelName(message.level), " ");
      AppendEscaped(payload, false, &line);
      line += "\n";
    }
    out.append(line.data(), line.data() + line.size());
  }

  std::unique_ptr<spdlog::formatter> clone() const override {
    return std::make_unique<LineFormatter>(json_);
  }

 private:
  const bool json_;
};

spdlog::level::level_enum SpdlogLevel(v1::Log::Level level) {
  switch (level) {
    case v1::Log::LEVEL_DEBUG:
      return spdlog::level::debug;
    case v1::Log::LEVEL_WARNING:
      return spdlog::level::warn;
    case v1::Log::LEVEL_ERROR:
      return spdlog::level::err;
    default:
      return spdlog::level::info;
  }
}

// If the log file cannot be written, the daemon continues, and reports lost lines on standard
// error.
void ReportLostLines(const std::string& file, spdlog::logger* logger) {
  logger->set_error_handler([file, told = std::make_shared<std::atomic<int64_t>>(INT64_MIN)](
                                const std::string& reason) {
    timespec now{};
    clock_gettime(CLOCK_MONOTONIC, &now);
    const int64_t before = told->load();
    if (before != INT64_MIN && now.tv_sec - before < absl::ToInt64Seconds(kLostLinesInterval)) {
      return;
    }
    told->store(now.tv_sec);
    pollfd room{STDERR_FILENO, POLLOUT, 0};
    if (::poll(&room, 1, 0) <= 0) return;  // a full pipe would stop the daemon
    std::fprintf(stderr, "weightmeshd: the log file %s cannot be written, so lines are lost: %s\n",
                 file.c_str(), reason.c_str());
  });
}

}  // namespace

absl::StatusOr<std::shared_ptr<spdlog::logger>> MakeLogger(const v1::Log& config) {
  spdlog::sink_ptr sink;
  if (config.file().empty()) {
    sink = std::make_shared<StderrSink>(STDERR_FILENO);
  } else {
    auto file = std::make_shared<LogFile>(config.file());
    if (absl::Status opened = file->Reopen(); !opened.ok()) return opened;
    sink = std::move(file);
  }
  auto logger = std::make_shared<spdlog::logger>("weightmeshd", std::move(sink));
  if (!config.file().empty()) ReportLostLines(config.file(), logger.get());
  logger->set_formatter(std::make_unique<LineFormatter>(config.format() == v1::Log::FORMAT_JSON));
  logger->set_level(SpdlogLevel(config.level()));
  logger->flush_on(spdlog::level::info);
  return logger;
}

absl::Status ReopenLog(spdlog::logger* logger) {
  for (const spdlog::sink_ptr& sink : logger->sinks()) {
    auto* file = dynamic_cast<LogFile*>(sink.get());
    if (file == nullptr) continue;
    if (absl::Status opened = file->Reopen(); !opened.ok()) return opened;
  }
  return absl::OkStatus();
}

}  // namespace weightmesh
