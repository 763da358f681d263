// TransferReport: builds the progress text that the user sees while a call of the library waits for
// weights, as in a join or a slow sync. The daemon counts the bytes, and writes them into the
// memory that it shares with the trainer (the *control page*). This class derives the rate and the
// remaining time. It is used on the trainer's thread.
#pragma once

#include <cstdint>
#include <string>

#include "client/src/link/progress_caller.h"
#include "proto/control_page.h"

namespace weightmesh::client {

class TransferReport {
 public:
  // Call it about once a second during a wait. It returns a text such as "12 of 100 MB, 95 Mbit/s,
  // 7.4 s left", or "" if no data is awaited or none has come.
  std::string Describe(const control_page::ControlPage& page, Clock::time_point now);

 private:
  // The daemon's counters at one time.
  struct Reading {
    Clock::time_point at;
    uint64_t pulses = 0;  // rises while the daemon keeps the counters current
    uint64_t landed = 0;  // the bytes that have arrived
  };

  Reading first_;  // the first one of the present wait
  Reading last_;
};

}  // namespace weightmesh::client
