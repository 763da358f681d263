// MaxRegisters: a few 64-bit words by which replicas agree on things without a leader. The words
// travel with the weights, and each replica keeps the largest that it has received. So a word's
// encoding decides which value wins. The public interface calls them *marks*. Pure.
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
  // The registers between these are the trainer's.
  enum Index : uint8_t {
    kConsensus,                    // 2 · (its step + 1), plus 1 when it is over
    kLocalSteps,                   // with fragments an IntervalChoice; otherwise see Proposal
    kPace,                         // see pace.h and step_pace.h
    kStop = WEIGHTMESH_MARKS - 1,  // 1: a replica has asked all to stop
  };
  using Values = std::span<const uint64_t, WEIGHTMESH_MARKS>;

  // No course goes beyond this step.
  static constexpr uint64_t kStepEnd = uint64_t{1} << 47;

  uint64_t operator[](Index index) const { return values_[index]; }
  uint64_t& operator[](Index index) { return values_[index]; }
  Values values() const { return values_; }

  void Raise(Index index, uint64_t value) { values_[index] = std::max(values_[index], value); }
  void Raise(Values values) {
    for (size_t k = 0; k < values.size(); ++k) values_[k] = std::max(values_[k], values[k]);
  }

  static uint64_t ConsensusAt(uint64_t step) { return 2 * (step + 1); }
  // The step of the run's newest consensus; -1 before the first.
  int64_t consensus_step() const { return static_cast<int64_t>(values_[kConsensus] / 2) - 1; }
  bool consensus_is_over() const { return values_[kConsensus] % 2 == 1; }
  void EndConsensus() { values_[kConsensus] |= 1; }

  // Proposes that local steps begin after `step`. The earliest proposal wins.
  static uint64_t Proposal(uint64_t step) { return kStepEnd - std::min(step, kStepEnd - 1); }
  std::optional<uint64_t> proposed_step() const {
    if (values_[kLocalSteps] == 0) return std::nullopt;
    return kStepEnd - std::min(values_[kLocalSteps], kStepEnd);
  }

 private:
  std::array<uint64_t, WEIGHTMESH_MARKS> values_ = {};
};

}  // namespace weightmesh::client
