// Decides whose weights count when the replicas of a run have different histories, as after a
// restart or a partition. The daemon asks when a trainer attaches to a run that has started. Only
// weights that descend from the same initial model may be averaged, and a *lineage* is the id of
// such a family.
//
// A *holder* is a reachable replica that takes part in the run and has a lineage. The holder with
// the highest training step *leads*, and replicas of another lineage give up their weights and join
// the leader's. The step of a replica does not count if it has trained on while the run waited for
// it in an exact average (core/consensus/head_start.h).
#pragma once

#include <cstdint>

#include "absl/functional/function_ref.h"
#include "daemon/core/run/run.h"
#include "proto/step_record.h"

namespace weightmesh {

// The leading lineage of a run.
struct Lead {
  uint64_t lineage = 0;  // 0: there is no holder
  uint64_t step = 0;     // the leader's
  uint32_t holders = 0;  // of that lineage
  // The highest count of holders that the daemon of any holder reports. This daemon may have just
  // started, and know fewer.
  uint32_t reported_holders = 0;
};

using IsReachableMember = absl::FunctionRef<bool(const Member&)>;

Lead FindLead(const Run& run, IsReachableMember is_reachable);

// How far the holders of `lineage` had trained just before the gossip round `round`. Each field is
// the maximum over the holders. With kNoRound it is their newest state.
StepRecord RecordBefore(const Run& run, uint64_t lineage, Round round,
                        IsReachableMember is_reachable);

// Derives a lineage id from two numbers by hashing, so all daemons derive the same. It is never one
// of the reserved ids, 0 and kOwnLineage.
uint64_t NewLineage(uint64_t first, uint64_t second);

// The weights with which a trainer comes to a run that has started.
struct Newcomer {
  uint64_t step = 0;         // not counting steps that a checkpoint has brought from another run
  uint64_t lineage = 0;      // in which it has last averaged with others
  uint64_t shared_step = 0;  // its step at that time
};

// Whether the newcomer's weights replace the run's. They do if they have more steps, with one
// exception. A replica that was cut off steps faster, because it waits for nobody. It does not
// outrank two or more replicas of its lineage that have trained on together.
bool Outranks(const Newcomer& newcomer, const Lead& lead);

}  // namespace weightmesh
