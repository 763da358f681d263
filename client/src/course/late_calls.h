// LateCalls: recognizes that a training loop asks for a *consensus* (an exact average of all
// replicas, as at the end of an epoch) that the other replicas have already had. It has no clock or
// I/O.
//
// All replicas share one step number, and a replica that has paused or joined late jumps to it. A
// loop with its own counter does not notice that jump, so it reaches the end of the epoch after the
// others. If its late call waited for the run's next consensus, the loop would stay a whole epoch
// behind. So that call must return at once.
//
// Such a loop does not say which step it means. This class infers the step by counting the loop's
// iterations since its previous call, and looks it up among the recent consensuses. Only an exact
// match counts, because any other call may be an early one for the next consensus.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <optional>

namespace weightmesh::client {

class LateCalls {
 public:
  // The loop runs one iteration, which begins at the run's `step`.
  void CountIteration(uint64_t step) {
    if (is_first_ && iterations_ == 0) began_at_ = step;
    ++iterations_;
    late_calls_ = 0;
  }

  // The run's consensus at `step` is over. This replaces the oldest one that is remembered.
  void NoteEnded(uint64_t step) {
    if (step > std::ranges::max(ended_steps_)) *std::ranges::min_element(ended_steps_) = step;
  }

  // The loop asks for a consensus while the run is at `step`. If it means an earlier one that is
  // over, this returns that one's step.
  std::optional<uint64_t> Call(uint64_t step) {
    if (iterations_ == 0) {
      // A call that directly follows a late one means the same consensus.
      if (late_calls_ == 0) return std::nullopt;
      ++late_calls_;
      if (late_calls_ > kLateCallsMax) return std::nullopt;
      return began_at_;
    }
    const auto is_past = [&](uint64_t meant_step) {
      return meant_step < step && std::ranges::contains(ended_steps_, meant_step);
    };
    uint64_t meant_step = began_at_ + iterations_;
    // A replica that has joined in mid-epoch may have run that epoch from its beginning. The
    // iterations are then the length of an epoch, and the call means the end of that one.
    if (is_first_ && !is_past(meant_step)) meant_step -= began_at_ % iterations_;
    BeginAt(is_past(meant_step) ? meant_step : step);
    if (!is_past(meant_step)) return std::nullopt;
    late_calls_ = 1;
    return meant_step;
  }

  // The loop's next iterations count from `step`.
  void BeginAt(uint64_t step) {
    if (iterations_ != 0) is_first_ = false;
    began_at_ = step;
    iterations_ = late_calls_ = 0;
  }

 private:
  // A script may average and then save several files. But one that retries must not spin forever.
  static constexpr uint64_t kLateCallsMax = 4;
  // A loop that lags by more consensuses takes part in the next one.
  static constexpr size_t kEndedMax = 4;

  std::array<uint64_t, kEndedMax> ended_steps_ = {};
  uint64_t began_at_ = 0;  // the step from which iterations_ counts
  uint64_t iterations_ = 0;
  uint64_t late_calls_ = 0;  // since the last iteration
  bool is_first_ = true;     // no call has followed an iteration yet
};

}  // namespace weightmesh::client
