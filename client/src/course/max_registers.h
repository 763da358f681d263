// MaxRegisters: a few 64-bit words by which replicas agree on things without a leader. The words
// travel with the weights in every sync, and each replica keeps the largest value that it has seen
// of each. So all replicas soon have the same words, and a word's encoding decides which value
// wins. The public interface calls them *marks*. The class has no clock or I/O.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <optional>
#include <span>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client {

class MaxRegisters {
 public:
  // The registers that the library uses. Those between kPace and kStop are left to the trainer.
  enum Index : uint8_t {
    // The newest *consensus*, which is an exact average of all replicas that one of them has asked
    // for. The word is 2 · (its step + 1), plus 1 when it is over.
    kConsensus,
    // If the model syncs in fragments, this is the sync interval (interval_choice.h). Otherwise it
    // is the step at which local steps begin (see Proposal).
    kLocalSteps,
    kPace,                         // the speed of the fastest replica (pace.h, step_pace.h)
    kStop = WEIGHTMESH_MARKS - 1,  // 1: a replica has asked all to stop
  };
  using Values = std::span<const uint64_t, WEIGHTMESH_MARKS>;

  // All steps are below this one, which leaves room for other fields in the same word.
  static constexpr uint64_t kStepEnd = uint64_t{1} << 47;

  uint64_t operator[](Index index) const { return values_[index]; }
  uint64_t& operator[](Index index) { return values_[index]; }
  Values values() const { return values_; }

  // These merge a value, or another replica's words, by taking the maximum.
  void Raise(Index index, uint64_t value) { values_[index] = std::max(values_[index], value); }
  void Raise(Values values) {
    for (size_t k = 0; k < values.size(); ++k) values_[k] = std::max(values_[k], values[k]);
  }

  // The word that asks for a consensus at `step`.
  static uint64_t ConsensusAt(uint64_t step) { return 2 * (step + 1); }
  // The step of the run's newest consensus; -1 before the first.
  int64_t consensus_step() const { return static_cast<int64_t>(values_[kConsensus] / 2) - 1; }
  bool consensus_is_over() const { return values_[kConsensus] % 2 == 1; }
  void EndConsensus() { values_[kConsensus] |= 1; }

  // The word that proposes to begin local steps after `step`. It counts downwards, so that the
  // earliest proposal wins.
  static uint64_t Proposal(uint64_t step) { return kStepEnd - std::min(step, kStepEnd - 1); }
  std::optional<uint64_t> proposed_step() const {
    if (values_[kLocalSteps] == 0) return std::nullopt;
    return kStepEnd - std::min(values_[kLocalSteps], kStepEnd);
  }

 private:
  std::array<uint64_t, WEIGHTMESH_MARKS> values_ = {};
};

}  // namespace weightmesh::client
