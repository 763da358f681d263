// How a daemon passes an operator's requests to a trainer, and how the trainer answers.
//
// Older releases refuse a control page of another size. So the requests lie in the words
// Command::reserved that run_scalars.h leaves free. An older daemon leaves them 0, and would refuse
// the message kTrainerReport. An older trainer overwrites them, and never reads them.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

#include "proto/byte_codec.h"
#include "proto/control_page.h"
#include "proto/effort.h"

namespace weightmesh::steering {

constexpr size_t kPathBytesMax = 1024;
constexpr size_t kErrorBytesMax = 512;
constexpr size_t kReportBytesMax = 4096;

// The newest request for a trainer. Tickets grow within a daemon's process.
struct Request {
  uint64_t ticket = 0;  // 0: there was none
  bool stops = false;

  friend bool operator==(const Request&, const Request&) = default;
};

class RequestWords {
 public:
  // `page` must outlive this.
  explicit RequestWords(control_page::ControlPage* page) : page_(page) {}

  // Daemon -> trainer.
  void Put(Request request) {
    Word(kRequest).store((request.ticket << 1) | (request.stops ? 1 : 0));
    Word(kTakesReports).store(1);
  }
  Request Get() const {
    const uint64_t word = Word(kRequest).load();
    return {word >> 1, (word & 1) != 0};
  }
  bool takes_reports() const { return Word(kTakesReports).load() == 1; }

  // The trainer's own note. The page of a new attachment lacks it.
  void NoteReport() { Word(kHasReport).store(1); }
  bool has_report() const { return Word(kHasReport).load() == 1; }

 private:
  enum Index : uint8_t { kTakesReports = 3 * control_page::kScalarsMax, kRequest, kHasReport };
  static_assert(kHasReport < control_page::kCommandsMax);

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
  return in.ok();
}

}  // namespace weightmesh::steering
