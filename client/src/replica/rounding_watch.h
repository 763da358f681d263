// RoundingWatch: notices that int8 rounds the weights by more than training moves them between two
// exchanges. It looks at a few samples, in rounds 2, 4, 8 and so on. Used by the handle's thread.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "client/src/model/flat_weights.h"

namespace weightmesh::client {

class RoundingWatch {
 public:
  // `flat` must outlive this. A parameter has its turn every `fragments` rounds.
  RoundingWatch(const FlatWeights* flat, uint32_t fragments);

  // Surround each publish and each mix, so that only the trainer's moves count. Before returns a
  // warning, once; otherwise "".
  std::string Before(const Weights& weights);
  void After(const Weights& weights, uint64_t rounds_mixed);

 private:
  const FlatWeights* const flat_;
  const uint32_t fragments_;
  std::vector<ParameterRange> ranges_;
  std::vector<float> sample_;  // empty: this round is not looked at
  uint64_t next_round_;
  double last_move_ = 0;
};

}  // namespace weightmesh::client
