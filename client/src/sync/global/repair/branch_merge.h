// Decides what becomes of a replica's training after a network partition. Both sides have advanced
// a *segment* (slice) of the shared model, so its history has two *branches*. The one with more
// training wins, and the other side receives a copy of it. That side then drops its own branch, or
// *merges* it: the trainer keeps its weights, so its next update carries the difference.
#pragma once

#include <cstdint>

#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

// A losing branch is merged if it holds at least this many updates of one replica that the winning
// branch lacks. A shorter one is dropped. It arises when owners change, and the winning branch may
// then hold the same training, which a merge would add twice. A higher limit would lose more after
// a partition.
constexpr uint32_t kMergedUpdatesMin = 4;

// REQUIRES: `copy` is about to replace this replica's older version of the segment.
inline bool ShouldMergeBranch(const Context& context, const CopyMessage& copy) {
  const Version& own = context.model.VersionOf(copy.segment);
  // A branch that has merely stood still is not merged, because it would pull the model back.
  // IdleStepsMax is about four sync intervals.
  const bool has_kept_up =
      own.training != 0 && own.step + context.IdleStepsMax() >= copy.version().step;
  const Record& record = context.model.RecordOf(copy.segment);
  // Merging quantized values would add their quantization error to the model.
  const bool are_exact = !context.model.is_quantized(copy.segment) && !copy.is_quantized;
  // The branches began from different weights (`origin`), or the copy lacks enough of the updates
  // here.
  const bool has_own_training = record.origin != copy.record->origin ||
                                record.MostMissingFrom(*copy.record) >= kMergedUpdatesMin;
  return has_kept_up && are_exact && has_own_training;
}

}  // namespace weightmesh::client::global
