// StrideCounter: counts the training steps from one sync round to the next, which is a *stride*, so
// that the planner knows when the round is due.
//
// All replicas share one step number, the *run's step*, and the stride is measured in those. A slow
// replica has time for only a `share` of them, so each of its own steps counts for several. With a
// length of 10 and a share of 4, its steps count for 2, 3, 2 and 3.
#pragma once

#include <algorithm>
#include <cstdint>

namespace weightmesh::client {

class StrideCounter {
 public:
  StrideCounter() = default;
  // The next round is `length` steps of the run away. The replica has time for `share` of them.
  StrideCounter(uint64_t length, uint64_t share)
      : length_(length), share_(std::clamp<uint64_t>(share, 1, std::max<uint64_t>(length, 1))) {}

  // Counts a step of the trainer. Returns for how many steps of the run it stands: more than 1 on a
  // slow replica, but at most `steps_max`.
  uint64_t CountStep(uint64_t steps_max) {
    ++taken_;
    const uint64_t due = std::min(taken_ * length_ / share_, length_);
    const uint64_t behind = due > passed_ ? due - passed_ : 0;
    const uint64_t steps = std::max<uint64_t>(std::min(behind, steps_max), 1);
    passed_ += steps;
    return steps;
  }

  // The alternative to CountStep for a caller that decides by itself how many steps to skip:
  // `steps` of the run have passed, of which the trainer has taken `taken`.
  void Pass(uint64_t steps, uint64_t taken) {
    passed_ += steps;
    taken_ += taken;
  }

  // The steps of the run until the round.
  uint64_t left() const { return length_ - std::min(length_, passed_); }
  bool is_over() const { return passed_ >= length_; }
  uint64_t length() const { return length_; }
  uint64_t share() const { return share_; }
  // How many steps the trainer has really taken in this stride.
  uint64_t taken() const { return taken_; }

 private:
  uint64_t length_ = 1;
  uint64_t share_ = 1;
  uint64_t taken_ = 0;
  uint64_t passed_ = 0;  // steps of the run
};

}  // namespace weightmesh::client
