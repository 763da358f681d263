// StepCalls: the part of the SyncPlanner's state that only local_steps="auto" needs. It is plain
// data.
//
// In that mode the trainer calls the library after every training step, to send and receive slices
// of the weights. Every few steps that call also ends a *round*, in which the replicas exchange
// only their step numbers and a few shared words, so that they stay at the same step. The planner
// must therefore tell calls that end a round from those that do not, and add up the time between
// rounds.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>

namespace weightmesh::client {

struct StepCalls {
  // The duration of one step of the run. A slow replica skips steps, so that is less than one of
  // its own. The median of three ignores a pause, and the slow first steps of a compiled model.
  double StepSeconds() const {
    const auto [oldest, middle, newest] = step_seconds;
    if (oldest == 0) return speed * newest;  // fewer than three steps are known
    const double median = std::clamp(newest, std::min(oldest, middle), std::max(oldest, middle));
    return speed * median;
  }

  bool is_due = false;       // the call of the current step has not been made yet
  bool keeps_round = false;  // that call does not end the round
  double seconds = 0;        // the training time since the last round, before the current step
  double speed = 1;          // the share of the run's steps that this replica takes
  uint64_t local_steps = 2;  // the measured steps between two syncs of a weight
  // Whether the weights move too fast for fine-tuning: at present, and according to the checkpoint.
  bool is_from_scratch = false;
  bool was_from_scratch = false;
  // Whether the run is known to be pretraining or fine-tuning (a weightmesh_regime): at present,
  // and according to the checkpoint. 0 means that it is not known.
  uint64_t regime = 0;
  uint64_t resumed_regime = 0;
  // The durations of the trainer's last three steps. The processes of one replica may differ in
  // these.
  std::array<double, 3> step_seconds = {};
};

}  // namespace weightmesh::client
