// IntervalChoice: lets all replicas of a run with fragments agree on the *stride*, the steps
// between two rounds, without a leader. It has no clock or I/O.
//
// The choice is packed into one max-register (max_registers.h): the step of the next choice, the
// stride until then, and the largest *need* reported so far. A need is the number of steps that a
// replica's transfer takes. Replicas report theirs some rounds before that step. By then all have
// the same word, so all compute the same next stride.
#pragma once

#include <cstdint>

#include "proto/arena_layout.h"

namespace weightmesh::client {

class IntervalChoice {
 public:
  // The longest stride. Steps and marks spread only with rounds, so a longer one would delay them.
  static constexpr uint64_t kStrideMax = 100;

  explicit IntervalChoice(uint64_t word);
  // The choice of a run that begins at `step`. One that may choose freely begins with a round in
  // every step, and chooses soon.
  static IntervalChoice First(uint64_t step, bool is_free, uint64_t replicas);

  uint64_t word() const;
  // The step of the next choice.
  uint64_t until() const { return until_; }
  // The steps from one round to the next.
  uint64_t stride() const { return stride_; }
  // How many steps a round needs for each peer; 0: no replica has reported that.
  double need() const;

  // Adds one replica's need, if `step` is the time for that.
  void ReportNeed(double need, uint64_t step, uint64_t replicas);
  // Makes the choices that are due up to `step`. The result does not depend on when a replica does
  // that.
  void Advance(uint64_t step, uint64_t stride_max, uint64_t peers);

 private:
  uint64_t until_;
  uint64_t stride_;
  uint64_t report_;  // the level of the need; 0: none
};

}  // namespace weightmesh::client
