// IntervalChoice: lets all replicas agree on the *stride*, the number of training steps between two
// sync rounds, without a leader. The stride should be as short as the slowest link allows. The
// class has no clock or I/O.
//
// The whole choice is packed into one 64-bit word, which travels with every round. Each replica
// keeps the largest word that it has seen. From the high bits down, the word holds the step of the
// next choice, the stride until then, and the largest *need* reported so far. A need is the number
// of steps that a replica's transfer takes. Replicas report theirs some rounds before the next
// choice. By then all have the same word, so all compute the same next stride.
#pragma once

#include <cstdint>

#include "proto/arena_layout.h"

namespace weightmesh::client {

class IntervalChoice {
 public:
  // The longest stride. Replicas learn of each other's steps and requests only through rounds, so a
  // longer one would delay that.
  static constexpr uint64_t kStrideMax = 100;

  explicit IntervalChoice(uint64_t word);
  // The choice of a run that begins at `step`. With `is_auto` (local_steps="auto") it begins with a
  // round in every step, and chooses again soon.
  static IntervalChoice First(uint64_t step, bool is_auto, uint64_t replicas);

  uint64_t word() const;
  // The step of the next choice.
  uint64_t until() const { return until_; }
  // The steps from one round to the next.
  uint64_t stride() const { return stride_; }
  // How many steps a round needs for each peer; 0: no replica has reported that.
  double need() const;

  // Enters one replica's need, if `step` lies in the period for reports before the next choice.
  void ReportNeed(double need, uint64_t step, uint64_t replicas);
  // Makes the choices that are due up to `step`, for rounds that transfer from this many `peers`.
  // The result does not depend on when a replica calls this.
  void Advance(uint64_t step, uint64_t stride_max, uint64_t peers);

 private:
  uint64_t until_;
  uint64_t stride_;
  uint64_t report_;  // the need on a logarithmic scale; 0: none
};

}  // namespace weightmesh::client
