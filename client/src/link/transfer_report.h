// TransferReport: says how far the transfers are for which a call waits. Used by the handle's
// thread.
#pragma once

#include <cstdint>
#include <string>

#include "client/src/link/progress_caller.h"
#include "proto/control_page.h"

namespace weightmesh::client {

class TransferReport {
 public:
  // Call it about once a second during a wait. "12 of 100 MB, 95 Mbit/s, 7.4 s left"; empty if no
  // data is awaited, or none has come.
  std::string Describe(const control_page::ControlPage& page, Clock::time_point now);

 private:
  struct Look {
    Clock::time_point at;
    uint64_t pulses = 0;
    uint64_t landed = 0;
  };

  Look first_;  // at the present transfers
  Look last_;
};

}  // namespace weightmesh::client
