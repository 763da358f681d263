// Lead: decides whose weights count when the replicas of a run have different histories, as after a
// restart. A *lineage* is the id of weights that were trained together. Pure.
//
// A *holder* is a replica that takes part and has weights of the run. The holder with the highest
// step leads, unless it is ahead of a run that waits (core/consensus/head_start.h). Replicas of
// another lineage than the leader's give up their weights and join.
#pragma once

#include <cstdint>

#include "absl/functional/function_ref.h"
#include "daemon/core/run/run.h"
#include "proto/step_record.h"

namespace weightmesh {

struct Lead {
  uint64_t lineage = 0;  // 0: there is no holder
  uint64_t step = 0;     // the highest one
  uint32_t holders = 0;  // of that lineage
  // The most that the daemon of one of them counts. A daemon that has just started knows fewer.
  uint32_t reported_holders = 0;
};

using IsReachableMember = absl::FunctionRef<bool(const Member&)>;

Lead FindLead(const Run& run, IsReachableMember is_reachable);

// Where the holders of `lineage` are just before `round`, each field at its largest.
StepRecord RecordBefore(const Run& run, uint64_t lineage, Round round,
                        IsReachableMember is_reachable);

// A lineage that is neither 0 nor kOwnLineage. Equal numbers give equal lineages.
uint64_t NewLineage(uint64_t first, uint64_t second);

// The weights with which a trainer comes to a run that has started.
struct Newcomer {
  uint64_t step = 0;         // without those that a checkpoint has brought from outside the run
  uint64_t lineage = 0;      // in which it has last mixed
  uint64_t shared_step = 0;  // its step at that time
};

// Whether the newcomer's weights replace the run's. They do if they have more steps. The exception
// is a replica that has trained on alone, and so faster, while others have trained on together.
bool Outranks(const Newcomer& newcomer, const Lead& lead);

}  // namespace weightmesh
