// How a daemon passes an operator's *requests* to checkpoint or stop to a trainer, and how the
// trainer answers. The daemon writes the newest request into the *control page*, their shared
// memory, where the trainer polls for it. The trainer sends a Report over its socket.
//
// The daemon calls PutRequest whenever the request changes. The trainer calls GetRequest between
// its steps. When it sees a new ticket it writes a checkpoint, and sends a Report with that ticket
// in `answered`. It also reports without a request, with its progress. A script may write
// checkpoints of its *own*, with its optimizer and data position, besides weightmesh's.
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

// For the daemon. Neither side needs a lock.
inline void PutRequest(Request request, control_page::ControlPage* page) {
  // This word comes first, so that a trainer never takes a waiting stop for a plain one.
  page->waiting_ticket.store(request.at_next_save ? request.ticket : 0);
  page->request.store((request.ticket << 1) | (request.stops ? 1 : 0));
}

inline Request GetRequest(const control_page::ControlPage& page) {
  const uint64_t word = page.request.load();
  const bool stops = (word & 1) != 0;
  const uint64_t ticket = word >> 1;
  return {ticket, stops, stops && page.waiting_ticket.load() == ticket};
}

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

  void Fields(this auto& self, auto& io) {
    io(self.is_steerable, self.run_steps, self.local_steps, self.answered, self.path, self.step,
       self.age_ms, self.error, self.effort, self.resume_step);
  }
};

inline std::string Encode(const Report& report) { return ToBytes(report); }

// Returns false if `payload` is too short.
inline bool Decode(std::string_view payload, Report* report) {
  return ByteReader(payload)(*report);
}

}  // namespace weightmesh::steering
