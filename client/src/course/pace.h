// Pace: lets a slow replica take fewer local steps between two syncs, so that the others need not
// wait for it. A replica that is twice as slow as the fastest one takes half as many. This is for a
// fixed local_steps; StepPace does the same for "auto". It has no clock or I/O.
//
// Replicas learn the fastest speed through one 64-bit *word* that travels with every sync, and of
// which each keeps the largest value (max_registers.h). The word holds the number of the current
// *search*, and the best speed found in it. A new search begins every few syncs, so a fast replica
// that has left or slowed down is forgotten.
#pragma once

#include <array>
#include <cstdint>

namespace weightmesh::client {

class Pace {
 public:
  explicit Pace(uint64_t local_steps = 1) : local_steps_(local_steps) {}

  // The replica has taken `steps` steps in `seconds`, and the run is at `run_step`. Once
  // `steps_min` steps have accumulated, they count as one measurement, and the result is the word
  // to send. Otherwise it is 0.
  uint64_t Add(double seconds, uint64_t steps, uint64_t steps_min, uint64_t run_step);

  // Given the largest word of all replicas, returns how many of local_steps() this replica should
  // take. One long pause, such as an evaluation, does not count as slowness.
  uint64_t Share(uint64_t word);

  uint64_t local_steps() const { return local_steps_; }

 private:
  double StepSeconds() const;

  uint64_t local_steps_;
  double summed_seconds_ = 0;
  uint64_t summed_steps_ = 0;
  std::array<double, 2> step_seconds_ = {};  // of the last two measurements; 0: none
  uint64_t search_ = 0;                      // the number of the current search
  // The shortest step time of that search and of the one before, on a logarithmic scale.
  uint64_t level_ = UINT64_MAX;
  uint64_t earlier_level_ = UINT64_MAX;
};

}  // namespace weightmesh::client
