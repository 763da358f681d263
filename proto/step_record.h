// StepRecord: how far a replica has trained. In gossip a replica *publishes* its weights once in
// each numbered *round*, and its peers fetch them. If the run counts training steps, this record
// travels with every such request and answer. So each replica learns the run's step without extra
// messages. The trainer and its daemon also share it in memory, so the layout is fixed.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>

namespace weightmesh {

// Higher steps from a peer are refused, so that sums and small multiples of steps cannot overflow.
constexpr uint64_t kStepMax = uint64_t{1} << 61;
// The length of StepRecord::marks, which is fixed by the wire format.
constexpr size_t kMarks = 6;
// The size limit of a run's settings, the text on which all its trainers must agree.
constexpr size_t kSettingsBytesMax = 255;
// The reserved lineage of weights that have only been trained alone.
constexpr uint64_t kOwnLineage = 1;

struct StepRecord {
  // The id of weights that descend from one initial model. Only those may be averaged. 0: the run
  // does not count steps, or the replica does not have the run's weights yet.
  uint64_t lineage = 0;
  uint64_t round = 0;          // the newest that it has published; 0: none yet
  uint64_t step = 0;           // at which it has done so, as the trainer counts
  uint64_t previous_step = 0;  // of the round that it has published before
  // Numbers that only trainers interpret (client/src/course/max_registers.h). Each replica passes
  // on the largest values that it has heard, so all converge on the same ones.
  std::array<uint64_t, kMarks> marks = {};

  // Raises round, step and marks to those of `other`.
  void Raise(const StepRecord& other) {
    round = std::max(round, other.round);
    step = std::max(step, other.step);
    for (size_t k = 0; k < kMarks; ++k) marks[k] = std::max(marks[k], other.marks[k]);
  }
  // Whether a record from a peer is within the limits. Rounds may be twice as high as steps.
  bool IsInRange() const { return std::max({round / 2, step, previous_step}) <= kStepMax; }

  friend bool operator==(const StepRecord&, const StepRecord&) = default;
};
static_assert(sizeof(StepRecord) == 80);

}  // namespace weightmesh
