// Effort: what a trainer has done since it attached, and where its time went. It is a part of
// steering::Report, and only shown to operators.
#pragma once

#include <cstdint>

namespace weightmesh::steering {

struct Effort {
  uint64_t steps = 0;  // that this trainer has taken
  uint64_t run_step = 0;
  uint64_t has_failed = 0;
  // From its first step to its last, and the parts of that time.
  double seconds = 0;
  double wait_seconds = 0;        // for other replicas' weights
  double encoding_seconds = 0;    // in passes over the weights
  double collective_seconds = 0;  // in consensuses and the script's own collectives
  // The mean of the losses since the report before.
  uint64_t losses = 0;
  double loss = 0;

  // Of a global model. The owner's arithmetic has kept each of its threads busy for so long.
  double owner_seconds = 0;
  // The present local steps, and the least that the passes and bandwidth_mbit allow.
  double local_steps = 0;
  double encoding_steps = 0;
  double cap_steps = 0;

  // Libraries up to release 0.6 leave the next three fields 0.
  uint64_t reports_consensus = 0;
  uint64_t is_in_consensus = 0;
  double consensus_seconds = 0;  // a part of collective_seconds
};

}  // namespace weightmesh::steering
