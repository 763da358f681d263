// Census: how many of a run's replicas share a model. After a partition or a partial consensus,
// only the model of at least half of them counts as the run's. The daemon and the library only
// count, and JudgeModel alone decides.
#pragma once

#include <cstdint>

namespace weightmesh {

struct Census {
  uint32_t holders = 1;   // replicas that share the model; 0: it lacks what others have trained
  uint32_t replicas = 1;  // of the run, with those that may train on behind a partition

  friend bool operator==(const Census&, const Census&) = default;
};

enum class ModelOf : uint8_t {
  kMinority,  // it is not the run's
  kHalf,      // it is the run's, but the other half may say the same of another model
  kMajority,
};

constexpr ModelOf JudgeModel(Census census) {
  if (2 * census.holders > census.replicas) return ModelOf::kMajority;
  return 2 * census.holders == census.replicas ? ModelOf::kHalf : ModelOf::kMinority;
}

// Of two counts, the one with the worse verdict; of equal verdicts the first.
constexpr Census Worse(Census first, Census second) {
  return JudgeModel(second) < JudgeModel(first) ? second : first;
}

}  // namespace weightmesh
