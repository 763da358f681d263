// Effort: what a trainer has done since it attached to its daemon, and where its time went. The
// trainer sends these cumulative counters about once a second, as a part of steering::Report. The
// daemon turns their differences into the speeds and bottlenecks that operators see. They never
// influence training.
//
// The struct is sent as it lies in memory. So flags are 64-bit words, and new fields go at the end.
#pragma once

#include <cstdint>

namespace weightmesh::steering {

struct Effort {
  uint64_t steps = 0;  // that this trainer has taken
  // The step of the run, which is higher if the trainer has joined late or skipped steps.
  uint64_t run_step = 0;
  uint64_t has_failed = 0;
  // The time from its first step to its last, and parts of that time.
  double seconds = 0;
  double wait_seconds = 0;        // for other replicas' weights
  double encoding_seconds = 0;    // in encoding and averaging weights
  double collective_seconds = 0;  // in exact averages of all replicas, and the script's collectives
  // How many losses the script has passed since the last report, and their mean.
  uint64_t losses = 0;
  double loss = 0;

  // These four are for a run with a global model, in which each replica computes the outer steps
  // for a slice of it. That work has kept each of its threads busy for this long.
  double owner_seconds = 0;
  // The present number of steps between two syncs, and the least numbers that the encoding time and
  // the option bandwidth_mbit allow.
  double local_steps = 0;
  double encoding_steps = 0;
  double cap_steps = 0;

  // A *consensus* is an exact average of all replicas.
  uint64_t is_in_consensus = 0;  // at this moment
  double consensus_seconds = 0;  // a part of collective_seconds
};

}  // namespace weightmesh::steering
