// Surplus: keeps a loop such as `for i in range(400)` from running past the end of its run. It has
// no clock or I/O.
//
// All replicas share one step number, and a replica that has paused takes over the others' weights
// and step. Say its step jumps from 100 to 150. Its loop does not know that, and still has 300
// iterations ahead, 50 more than the others. Those 50 are its *surplus*.
//
// Nobody has declared the run's length, so the replica counts on with the others until they stop,
// or wait for it in a *consensus* (an exact average of all replicas). Its step then stays at
// theirs, and each iteration uses up one step of the surplus. So the loop ends at step 400, and a
// loop that reads the step instead of counting is not delayed.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>

namespace weightmesh::client {

class Surplus {
 public:
  // What a sync round has shown of the other replicas.
  struct Others {
    uint64_t heard_step = 0;  // the step of the weights that have arrived; 0: none did
    uint64_t round_step = 0;  // the step that the others have reached by now
    uint64_t stride = 1;      // the steps between two rounds
    std::optional<uint64_t> waits_at = {};  // the step of a consensus in which they wait
    bool have_stopped = false;
  };

  Surplus() = default;

  // The surplus that is left.
  uint64_t steps() const { return steps_; }
  // A join has moved the step, which changes the surplus by as much.
  void Jump(uint64_t from, uint64_t to) { *this = Surplus(Excess(steps_ + to, from), to); }
  // A late request for a consensus has shown that the loop is at `counted` while the run is at
  // `step`.
  void Lag(uint64_t counted, uint64_t step) { steps_ = Excess(step, counted); }
  // The replica has met the others at `step`, so they have not stopped for good.
  void Meet(uint64_t step) { *this = Surplus(steps_, step); }

  // The trainer's count has reached `step`. Returns the step that holds instead: it stays where the
  // others have stopped for as long as the surplus lasts.
  uint64_t Limit(uint64_t step) {
    const uint64_t past_end = end_.has_value() ? Excess(step, *end_) : 0;
    const uint64_t held_back = std::min(past_end, steps_);
    steps_ -= held_back;
    spent_ += held_back;
    return step - held_back;
  }

  // Like Limit, but after a round, which shows anew whether the others have stopped. If they go on
  // after all, the replica takes their step again, and gets back the surplus that it has spent.
  uint64_t Follow(uint64_t step, const Others& others) {
    heard_step_ = std::max(heard_step_, others.heard_step);
    end_.reset();
    const bool others_wait = others.waits_at.has_value() &&
                             heard_step_ <= *others.waits_at + kStridesUnaware * others.stride;
    if (others_wait) {
      end_ = others.waits_at;
    } else if (others.have_stopped) {
      end_ = heard_step_;
    } else if (others.heard_step != 0) {  // they train on
      const uint64_t behind = std::min(Excess(others.round_step, step), spent_);
      steps_ += behind;
      spent_ -= behind;
      return step + behind;
    }
    return Limit(step);
  }

 private:
  // Another replica with a surplus may pass a consensus by this many rounds before it learns of it.
  // So such a step does not yet show that the run has gone on.
  static constexpr uint64_t kStridesUnaware = 4;

  // a - b, or 0 if that would be negative.
  static uint64_t Excess(uint64_t a, uint64_t b) { return a > b ? a - b : 0; }

  Surplus(uint64_t steps, uint64_t heard_step) : steps_(steps), heard_step_(heard_step) {}

  uint64_t steps_ = 0;
  uint64_t heard_step_ = 0;      // the highest step heard from the others
  std::optional<uint64_t> end_;  // where the others have stopped
  uint64_t spent_ = 0;           // the part of the surplus that Limit has used up
};

}  // namespace weightmesh::client
