// Surplus: keeps a loop such as `for i in range(400)` from running past the end of its run.
//
// A replica that has paused takes over the run's weights and step. Its loop does not know that, and
// still has as many extra iterations ahead as the step has jumped: the *surplus*. Nobody has
// declared the run's length, so the replica counts on with the others until they stop. Its step
// then stays at theirs while the surplus lasts. So that loop ends at step 400, and a loop that
// reads the step is not delayed.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>

namespace weightmesh::client {

class Surplus {
 public:
  // What a round has shown of the others.
  struct Others {
    uint64_t heard_step = 0;  // 0: none
    uint64_t round_step = 0;  // that they have by now
    uint64_t stride = 1;
    std::optional<uint64_t> waits_at = {};  // the step of a consensus that is due
    bool have_stopped = false;
  };

  Surplus() = default;

  uint64_t steps() const { return steps_; }
  // A join has moved the step.
  void Jump(uint64_t from, uint64_t to) {
    *this = Surplus(steps_ + to - std::min(steps_ + to, from), to);
  }
  // A late call has shown that the loop is at `counted`.
  void Lag(uint64_t counted, uint64_t step) { steps_ = step - std::min(step, counted); }
  // The replica has met the others, so they have not stopped for good.
  void Meet(uint64_t step) { *this = Surplus(steps_, step); }

  // Returns the step in the place of `step`, which the trainer's count has reached.
  uint64_t Limit(uint64_t step) {
    const uint64_t beyond = std::min(step - std::min(step, end_.value_or(step)), steps_);
    steps_ -= beyond;
    spent_ += beyond;
    return step - beyond;
  }

  // The same after a round. If the others go on after all, the replica takes their step again.
  uint64_t Follow(uint64_t step, const Others& others) {
    heard_step_ = std::max(heard_step_, others.heard_step);
    end_.reset();
    if (others.waits_at.has_value() &&
        heard_step_ <= *others.waits_at + kStridesUnaware * others.stride) {
      end_ = others.waits_at;
    } else if (others.have_stopped) {
      end_ = heard_step_;
    } else if (others.heard_step != 0) {
      const uint64_t behind =
          std::min(others.round_step - std::min(others.round_step, step), spent_);
      steps_ += behind;
      spent_ -= behind;
      return step + behind;
    }
    return Limit(step);
  }

 private:
  // Another replica with a surplus may pass a consensus by so much before it learns of it.
  static constexpr uint64_t kStridesUnaware = 4;

  Surplus(uint64_t steps, uint64_t heard_step) : steps_(steps), heard_step_(heard_step) {}

  uint64_t steps_ = 0;
  uint64_t heard_step_ = 0;      // the highest
  std::optional<uint64_t> end_;  // where the others have stopped
  uint64_t spent_ = 0;           // of the surplus: by so much the others may be ahead again
};

}  // namespace weightmesh::client
