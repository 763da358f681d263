// Pace: lets a slow replica take fewer local steps, so that the others need not wait for it. It is
// for fixed local steps; StepPace does the same for "auto". It has no clock or I/O.
//
// Replicas share the speed of the fastest one through a max-register (max_registers.h). The word
// holds the number of the current *search* for the fastest replica, and the best speed in it.
#pragma once

#include <array>
#include <cstdint>

namespace weightmesh::client {

class Pace {
 public:
  explicit Pace(uint64_t local_steps = 1) : local_steps_(local_steps) {}

  // The replica has taken `steps` steps in `seconds`, and the run is at `run_step`. Once there are
  // `steps_min` steps, they count as one measurement, and the result is the register's word.
  // Otherwise 0.
  uint64_t Add(double seconds, uint64_t steps, uint64_t steps_min, uint64_t run_step);

  // How many of local_steps() this replica should take. One long pause, such as an evaluation, does
  // not count as slowness.
  uint64_t Share(uint64_t word);

  uint64_t local_steps() const { return local_steps_; }

 private:
  double StepSeconds() const;

  uint64_t local_steps_;
  double summed_seconds_ = 0;
  uint64_t summed_steps_ = 0;
  std::array<double, 2> step_seconds_ = {};  // of the last two measurements; 0: none
  uint64_t search_ = 0;
  // The best levels of that search and of the one before.
  uint64_t level_ = UINT64_MAX;
  uint64_t earlier_level_ = UINT64_MAX;
};

}  // namespace weightmesh::client
