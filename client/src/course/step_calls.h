// StepCalls: the SyncPlanner's state for local_steps="auto". In that mode the trainer calls the
// library after every step, to exchange segments of the global model, and only some of those calls
// also end a round. Plain data.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>

namespace weightmesh::client {

struct StepCalls {
  // Of a step of the run. The median ignores a pause, and the first steps of a compiler.
  double StepSeconds() const {
    const auto [a, b, c] = step_seconds;
    return speed * (a == 0 ? c : std::clamp(c, std::min(a, b), std::max(a, b)));
  }

  bool is_due = false;       // the call of the current step has not been made yet
  bool keeps_round = false;  // that call does not end the round
  double seconds = 0;        // of the training since the last round, before that call's step
  double speed = 1;          // the share of the run's steps that this replica takes
  uint64_t local_steps = 2;  // as measured
  // weightmesh_totals.is_from_scratch, at present and in the checkpoint.
  bool is_from_scratch = false;
  bool was_from_scratch = false;
  // The same for weightmesh_totals.regime. They are 0 in the place of WEIGHTMESH_ADAPTIVE.
  uint64_t regime = 0;
  uint64_t resumed_regime = 0;
  // Of the last steps. The processes of a replica may differ in these.
  std::array<double, 3> step_seconds = {};
};

}  // namespace weightmesh::client
