// Orthogonalizer: has the trainer orthogonalize the outer momentum of each matrix, when the last of
// its parts has been mixed. Used by the handle's thread.
//
// After an outer step, x − s is the momentum e times 1 + lead − rate (weights/streamer.h). So the
// lead can be turned afterwards, and a matrix may lie in several fragments. The trainer adds the
// same to x and s, which leaves the momentum as it is.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

class Orthogonalizer {
 public:
  // `flat` must outlive this.
  Orthogonalizer(const AttachPlan& plan, const FlatWeights* flat);

  // A part has taken `step`. Call it for the parts of each round, in their order.
  void AddStep(const StreamPart& part, const OuterStep& step);
  // The tensors for which Turn is due after the round of `parts`. If time is short they take turns,
  // in the order of the model.
  std::vector<uint32_t> TakeDue(std::span<const StreamPart> parts, bool has_time);
  // Calls weights.orthogonalize. `outer` is the outer buffer of the whole model.
  void Turn(uint32_t tensor, const Weights& weights, float* outer);

 private:
  struct Matrix {
    uint64_t first = 0;  // in the flattened model
    uint64_t rows = 0;   // 0: the tensor is none
    uint64_t columns = 0;
    double share = 0;  // the least of its parts in this exchange
    double owed = 0;   // the sum over the exchanges since its last turn
    uint32_t next = 0;
  };

  const FlatWeights* const flat_;
  std::vector<Matrix> matrices_;  // by tensor
  uint32_t due_ = 0;
};

}  // namespace weightmesh::client
