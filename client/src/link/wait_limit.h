// WaitLimit: when a wait of many rounds or passes ends. Used by the handle's thread.
#pragma once

#include <algorithm>
#include <chrono>

#include "client/src/link/progress_caller.h"

namespace weightmesh::client {

class WaitLimit {
 public:
  // A hard limit counts from `begun`, any other from the last progress.
  WaitLimit(Clock::time_point begun, std::chrono::milliseconds timeout, bool is_hard)
      : end_(begun + timeout), timeout_(timeout), is_hard_(is_hard) {}

  void NoteProgress() {
    if (!is_hard_) end_ = Clock::now() + timeout_;
  }

  void Extend(Clock::duration time) { end_ = std::max(end_, Clock::now()) + time; }

  bool IsOver() const { return Clock::now() >= end_; }
  Clock::time_point end() const { return end_; }
  // At least 1 ms, because 0 selects a default.
  std::chrono::milliseconds Left() const {
    using std::chrono::milliseconds;
    return std::max(std::chrono::duration_cast<milliseconds>(end_ - Clock::now()), milliseconds(1));
  }
  // When the wait ends even if data still arrives.
  Clock::time_point hard_end() const { return is_hard_ ? end_ : Clock::time_point::max(); }

 private:
  Clock::time_point end_;
  std::chrono::milliseconds timeout_;
  bool is_hard_;
};

}  // namespace weightmesh::client
