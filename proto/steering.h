// How a daemon passes an operator's *requests* to checkpoint or stop to a trainer, and how the
// trainer answers. The daemon writes the newest request into the *control page*, their shared
// memory, where the trainer polls for it. The trainer sends a Report over its socket.
//
// Older releases refuse a control page of another size. So the request uses spare words: the field
// `reserved` of those entries in the page's ring of commands that run_scalars.h leaves free. An
// older daemon leaves them 0, and would refuse a report. An older trainer overwrites them, and
// never reads them.
//
// The daemon calls Put whenever the request changes. The trainer calls Get between its steps. When
// it sees a new ticket it writes a checkpoint, and sends a Report with that ticket in `answered`.
// It also reports without a request, with its progress, but only if takes_reports(). A script may
// write checkpoints of its *own*, with its optimizer and data position, besides weightmesh's.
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

// These limits bound a trainer's report, whose texts the daemons then send each other.
constexpr size_t kPathBytesMax = 1024;
constexpr size_t kErrorBytesMax = 512;
constexpr size_t kReportBytesMax = 4096;

// The newest request for a trainer. It always asks for a checkpoint.
struct Request {
  uint64_t ticket = 0;  // its number, which rises within a daemon's process; 0: there was none
  bool stops = false;   // the trainer is to end after that checkpoint
  bool at_next_save = false;  // the stop may wait for the script's own next checkpoint

  friend bool operator==(const Request&, const Request&) = default;
};

// Reads and writes the request in the control page, without a lock.
class RequestWords {
 public:
  // `page` must outlive this.
  explicit RequestWords(control_page::ControlPage* page) : page_(page) {}

  // For the daemon.
  void Put(Request request) {
    // This word comes first, so that a trainer never takes a waiting stop for a plain one.
    Word(kWaitingTicket).store(request.at_next_save ? request.ticket : 0);
    Word(kRequest).store((request.ticket << 1) | (request.stops ? 1 : 0));
    Word(kTakesReports).store(1);
  }
  // The rest is for the trainer.
  Request Get() const {
    const uint64_t word = Word(kRequest).load();
    const bool stops = (word & 1) != 0;
    const uint64_t ticket = word >> 1;
    const bool at_next_save = stops && Word(kWaitingTicket).load() == ticket;
    return {ticket, stops, at_next_save};
  }
  // Whether the daemon is new enough to accept a Report.
  bool takes_reports() const { return Word(kTakesReports).load() == 1; }

  // The trainer notes here that it has sent a report. After a reconnection the page is new, and the
  // missing note makes it report again.
  void NoteReport() { Word(kHasReport).store(1); }
  bool has_report() const { return Word(kHasReport).load() == 1; }

 private:
  enum Index : uint8_t {
    // The indexes of the entries. The script's metrics (*scalars*) take three words each before
    // these.
    kTakesReports = 3 * control_page::kScalarsMax,  // the first word after the table of scalars
    kRequest,                                       // the ticket, and below it one bit for `stops`
    kHasReport,
    kWaitingTicket  // the ticket of a stop with at_next_save, or 0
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
  uint64_t run_steps = 0;     // the step at which its training ends; 0: unknown
  uint64_t local_steps = 0;   // between two syncs of a weight; 0: unknown
  uint64_t answered = 0;      // the newest ticket that it has answered on this connection
  // Of the last checkpoint. The path is empty if there is none.
  std::string path = {};
  uint64_t step = 0;
  uint64_t age_ms = 0;
  std::string error = {};  // of the last write; empty: it has succeeded
  Effort effort = {};      // its step count, and where its time goes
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
  // Older trainers end here. Another release's Effort may be shorter or longer than this one's.
  if (!in.AtEnd()) in.Text().copy(reinterpret_cast<char*>(&report->effort), sizeof report->effort);
  if (!in.AtEnd()) {
    const bool is_set = in.U32() != 0;
    const uint64_t step = in.U64();
    if (is_set) report->resume_step = step;
  }
  return in.ok();
}

}  // namespace weightmesh::steering
