// WaitLimit: the deadline of a long wait, such as a join or an exact average, which consists of
// many smaller ones. It is used on the trainer's thread.
//
// No default timeout suits both a tiny model and a huge one on a slow link. So a default limit is
// *soft*: it counts from the last progress, and the wait goes on while data arrives. A limit that
// the user has given is *hard*, and counts from the beginning.
#pragma once

#include <algorithm>
#include <chrono>

#include "client/src/link/progress_caller.h"

namespace weightmesh::client {

class WaitLimit {
 public:
  WaitLimit(Clock::time_point begun, std::chrono::milliseconds timeout, bool is_hard)
      : end_(begun + timeout), timeout_(timeout), is_hard_(is_hard) {}

  // Restarts a soft limit.
  void NoteProgress() {
    if (!is_hard_) end_ = Clock::now() + timeout_;
  }

  // Grants `time` more, counted from now if the limit is already over.
  void Extend(Clock::duration time) { end_ = std::max(end_, Clock::now()) + time; }

  bool IsOver() const { return Clock::now() >= end_; }
  Clock::time_point end() const { return end_; }
  // The remaining time, but at least 1 ms, because callers pass it to options in which 0 selects a
  // default.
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
