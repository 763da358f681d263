// How a daemon passes an operator's requests to a trainer, and how the trainer answers.
//
// Older releases refuse a control page of another size. So the requests lie in the words
// Command::reserved that run_scalars.h leaves free. An older daemon leaves them 0, and would refuse
// the message kTrainerReport. An older trainer overwrites them, and never reads them.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "proto/byte_codec.h"
#include "proto/control_page.h"
#include "proto/effort.h"

namespace weightmesh::steering {

// These limits bound a trainer's report, whose texts then travel in the daemons' syncs.
constexpr size_t kPathBytesMax = 1024;
constexpr size_t kErrorBytesMax = 512;
constexpr size_t kReportBytesMax = 4096;

// The newest request for a trainer. Tickets grow within a daemon's process.
struct Request {
  uint64_t ticket = 0;  // 0: there was none
  bool stops = false;
  bool at_next_save = false;  // the stop may wait for the script's own next checkpoint

  friend bool operator==(const Request&, const Request&) = default;
};

class RequestWords {
 public:
  // `page` must outlive this.
  explicit RequestWords(control_page::ControlPage* page) : page_(page) {}

  // Daemon -> trainer.
  void Put(Request request) {
    // This word comes first, so that a trainer never takes a waiting stop for a plain one.
    Word(kWaitingTicket).store(request.at_next_save ? request.ticket : 0);
    Word(kRequest).store((request.ticket << 1) | (request.stops ? 1 : 0));
    Word(kTakesReports).store(1);
  }
  Request Get() const {
    const uint64_t word = Word(kRequest).load();
    const bool stops = (word & 1) != 0;
    return {word >> 1, stops, stops && Word(kWaitingTicket).load() == word >> 1};
  }
  bool takes_reports() const { return Word(kTakesReports).load() == 1; }

  // The trainer's own note. The page of a new attachment lacks it.
  void NoteReport() { Word(kHasReport).store(1); }
  bool has_report() const { return Word(kHasReport).load() == 1; }

 private:
  enum Index : uint8_t {
    kTakesReports = 3 * control_page::kScalarsMax,
    kRequest,
    kHasReport,
    kWaitingTicket
  };
  static_assert(kWaitingTicket < control_page::kCommandsMax);

  std::atomic_ref<uint64_t> Word(Index index) const {
    return std::atomic_ref<uint64_t>(page_->commands[index].reserved);
  }

  control_page::ControlPage* page_;
};

// The payload of kTrainerReport. It replaces the trainer's earlier reports.
struct Report {
  bool is_steerable = false;  // the trainer polls for requests
  uint64_t run_steps = 0;     // 0: unknown
  uint64_t local_steps = 0;   // the same
  uint64_t answered = 0;      // the newest ticket of this attachment that it has answered
  // Of the last checkpoint. The path is empty if there is none.
  std::string path = {};
  uint64_t step = 0;
  uint64_t age_ms = 0;
  std::string error = {};  // of the last write; empty: it has succeeded
  Effort effort = {};
  // Set if `path` has only weights: the step of the script's own checkpoint, or 0 without one.
  std::optional<uint64_t> resume_step = {};
};

inline std::string Encode(const Report& report) {
  ByteWriter out;
  out.U32(report.is_steerable ? 1 : 0);
  out.U64(report.run_steps);
  out.U64(report.local_steps);
  out.U64(report.answered);
  out.Text(report.path);
  out.U64(report.step);
  out.U64(report.age_ms);
  out.Text(report.error);
  out.Text({reinterpret_cast<const char*>(&report.effort), sizeof report.effort});
  out.U32(report.resume_step.has_value() ? 1 : 0);
  out.U64(report.resume_step.value_or(0));
  return out.Take();
}

// Returns false if `payload` is too short.
inline bool Decode(std::string_view payload, Report* report) {
  ByteReader in(payload);
  report->is_steerable = in.U32() != 0;
  report->run_steps = in.U64();
  report->local_steps = in.U64();
  report->answered = in.U64();
  report->path = in.Text();
  report->step = in.U64();
  report->age_ms = in.U64();
  report->error = in.Text();
  // That of another release may be missing, or longer.
  if (!in.AtEnd()) in.Text().copy(reinterpret_cast<char*>(&report->effort), sizeof report->effort);
  if (!in.AtEnd()) {
    const bool is_set = in.U32() != 0;
    const uint64_t step = in.U64();
    if (is_set) report->resume_step = step;
  }
  return in.ok();
}

}  // namespace weightmesh::steering
