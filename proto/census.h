// Census: how many of a run's replicas share one model. Replicas can end up with different models,
// after a network partition, or after an average in which only some took part. Only the model of at
// least half of them then counts as the run's, for example for its checkpoint. The daemon and the
// library both count, and JudgeModel is the one place that decides.
#pragma once

#include <cstdint>

namespace weightmesh {

struct Census {
  // The replicas that share the model. 0: it lacks what others have trained, however many share it.
  uint32_t holders = 1;
  uint32_t replicas = 1;  // of the whole run, including those that may train on behind a partition

  friend bool operator==(const Census&, const Census&) = default;
};

// Whose model it is, from the worst verdict to the best.
enum class ModelOf : uint8_t {
  kMinority,  // it is not the run's
  kHalf,      // it is the run's, but the other half may say the same of another model
  kMajority,  // it is the run's
};

constexpr ModelOf JudgeModel(Census census) {
  if (2 * census.holders > census.replicas) return ModelOf::kMajority;
  return 2 * census.holders == census.replicas ? ModelOf::kHalf : ModelOf::kMinority;
}

// Returns the count with the worse verdict, or the first if the verdicts are equal.
constexpr Census Worse(Census first, Census second) {
  return JudgeModel(second) < JudgeModel(first) ? second : first;
}

}  // namespace weightmesh
