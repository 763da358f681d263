// StepRecord: how far a replica has trained. In a run that counts steps it travels with every
// request and every segment, and lies in the control memory.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>

namespace weightmesh {

// Higher steps from a peer are refused, so that sums and small multiples of steps cannot overflow.
constexpr uint64_t kStepMax = uint64_t{1} << 61;
// The number of max-registers (client/src/course/max_registers.h), fixed by the wire format.
constexpr size_t kMarks = 6;
// Of RunConfig.settings.
constexpr size_t kSettingsBytesMax = 255;
// The lineage of weights that have only been trained alone.
constexpr uint64_t kOwnLineage = 1;

struct StepRecord {
  // Replicas of one lineage began with the same weights, and only they may be mixed. 0: the run
  // does not count steps, or the replica does not have the run's weights yet.
  uint64_t lineage = 0;
  uint64_t round = 0;          // that was published at `step`; 0: none yet
  uint64_t step = 0;           // as the trainer counts
  uint64_t previous_step = 0;  // of the round that the replica published before
  // Numbers that only trainers understand. Each replica passes on the largest that it has heard.
  std::array<uint64_t, kMarks> marks = {};

  // Raises round, step and marks to those of `other`.
  void Raise(const StepRecord& other) {
    round = std::max(round, other.round);
    step = std::max(step, other.step);
    for (size_t k = 0; k < kMarks; ++k) marks[k] = std::max(marks[k], other.marks[k]);
  }
  bool IsInRange() const { return std::max({round / 2, step, previous_step}) <= kStepMax; }

  friend bool operator==(const StepRecord&, const StepRecord&) = default;
};
static_assert(sizeof(StepRecord) == 80);

}  // namespace weightmesh
