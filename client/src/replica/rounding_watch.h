// RoundingWatch: warns if the int8 format, in which weights can be sent, rounds them by more than
// training moves them between two syncs. The replicas then learn little from each other, as is
// typical in fine-tuning. It samples a few ranges of the model, and only after the sync rounds 2,
// 4, 8 and so on, so it costs almost nothing. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "client/src/model/flat_weights.h"

namespace weightmesh::client {

class RoundingWatch {
 public:
  // `flat` must outlive this. Each weight is synced once in `fragments` rounds.
  RoundingWatch(const FlatWeights* flat, uint32_t fragments);

  // Call these two before and after each time that the library sends or averages the weights. The
  // change from After to the next Before is then only the trainer's. Before returns a warning once,
  // and otherwise "". `rounds_mixed` is the number of rounds so far.
  std::string Before(const Weights& weights);
  void After(const Weights& weights, uint64_t rounds_mixed);

 private:
  const FlatWeights* const flat_;
  const uint32_t fragments_;
  std::vector<ParameterRange> ranges_;
  std::vector<float> sample_;  // taken by After; empty if this round is not checked
  uint64_t next_round_;        // the next one to check
  double last_move_ = 0;       // the root mean square move at the last check
};

}  // namespace weightmesh::client
