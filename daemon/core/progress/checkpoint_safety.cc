// Finds the newest checkpoint of a `--ddp` script, and the newest that two machines could supply.
#include "daemon/core/progress/checkpoint_safety.h"

#include <algorithm>
#include <functional>

#include "absl/strings/str_cat.h"

namespace weightmesh {

CheckpointSafety JudgeCheckpoints(const std::vector<ReplicaFate>& replicas) {
  const bool has_ended =
      !std::ranges::contains(replicas, ReplicaFate::kPresent, &ReplicaFate::state);
  std::vector<uint64_t> steps;
  for (const ReplicaFate& each : replicas) {
    const bool counts = each.state == (has_ended ? ReplicaFate::kLeft : ReplicaFate::kPresent);
    if (counts && each.ranks.stored_step != 0) steps.push_back(each.ranks.stored_step);
  }
  if (steps.empty()) return {};
  std::ranges::sort(steps, std::greater());
  CheckpointSafety safety{.step = steps[0],
                          .machines = static_cast<uint32_t>(std::ranges::count(steps, steps[0])),
                          .safe_step = steps.size() > 1 ? steps[1] : 0};
  safety.finding = absl::StrCat("the checkpoint of step ", safety.step, " is on ", safety.machines,
                                safety.machines == 1 ? " machine" : " machines");
  if (safety.machines == 1 && safety.safe_step != 0)
    absl::StrAppend(&safety.finding, ", and another has that of step ", safety.safe_step);
  return safety;
}

}  // namespace weightmesh
