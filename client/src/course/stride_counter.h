// StrideCounter: counts the steps of the run from one sync round to the next, which is a *stride*.
// A slow replica takes only a share of them, so each of its own steps counts for several.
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
    const uint64_t due = std::min(++taken_ * length_ / share_, length_);
    const uint64_t steps = std::max<uint64_t>(std::min(due - std::min(due, passed_), steps_max), 1);
    passed_ += steps;
    return steps;
  }

  // For a caller that decides by itself. The trainer has taken `taken` of these steps.
  void Pass(uint64_t steps, uint64_t taken) {
    passed_ += steps;
    taken_ += taken;
  }

  uint64_t left() const { return length_ - std::min(length_, passed_); }
  bool is_over() const { return passed_ >= length_; }
  uint64_t length() const { return length_; }
  uint64_t share() const { return share_; }
  // Steps of the trainer.
  uint64_t taken() const { return taken_; }

 private:
  uint64_t length_ = 1;
  uint64_t share_ = 1;
  uint64_t taken_ = 0;
  uint64_t passed_ = 0;  // steps of the run
};

}  // namespace weightmesh::client
