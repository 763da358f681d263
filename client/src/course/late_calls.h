// LateCalls: recognizes that a training loop calls for a consensus which the other replicas have
// already had. A *turn* is one iteration of that loop. Pure.
//
// A loop with its own counter lags behind the run's step after a pause, or if it replays the epoch
// in which it has joined. If its late call waited for the run's next consensus, the loop would stay
// a whole epoch behind. The loop names no stop, so the number of its turns must show which
// consensus it means. Only an exact match counts, because any other call may be an early one.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <optional>

namespace weightmesh::client {

class LateCalls {
 public:
  // The loop takes a turn from `step`.
  void CountTurn(uint64_t step) {
    if (is_first_ && turns_ == 0) began_at_ = step;
    ++turns_;
    late_calls_ = 0;
  }

  // The run's consensus of `step` is over.
  void NoteEnded(uint64_t step) {
    if (step > std::ranges::max(ended_)) *std::ranges::min_element(ended_) = step;
  }

  // The loop calls at `step`. Returns the earlier step that it means, if that consensus is over.
  std::optional<uint64_t> Call(uint64_t step) {
    if (turns_ == 0) {
      if (late_calls_ == 0 || ++late_calls_ > kLateCallsMax) return std::nullopt;
      return began_at_;
    }
    const auto is_past = [&](uint64_t stop) {
      return stop < step && std::ranges::count(ended_, stop) != 0;
    };
    uint64_t stop = began_at_ + turns_;
    if (is_first_ && !is_past(stop)) stop -= began_at_ % turns_;  // the end of a replayed epoch
    BeginAt(is_past(stop) ? stop : step);
    if (!is_past(stop)) return std::nullopt;
    late_calls_ = 1;
    return stop;
  }

  // The loop's next turns count from `step`.
  void BeginAt(uint64_t step) {
    is_first_ &= turns_ == 0;
    began_at_ = step;
    turns_ = late_calls_ = 0;
  }

 private:
  // A script may average and then save several files. But one that retries must not spin forever.
  static constexpr uint64_t kLateCallsMax = 4;
  // A loop that lags by more consensuses takes part in the next one.
  static constexpr size_t kEndedMax = 4;

  std::array<uint64_t, kEndedMax> ended_ = {};
  uint64_t began_at_ = 0;
  uint64_t turns_ = 0;
  uint64_t late_calls_ = 0;  // since the last turn
  bool is_first_ = true;     // no call has followed a turn yet
};

}  // namespace weightmesh::client
