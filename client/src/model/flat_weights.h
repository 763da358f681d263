// FlatWeights: presents the trainer's tensors as one flat array of parameters, on the CPU or a GPU,
// and copies ranges of it to and from host memory. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/base/status.h"
#include "client/src/model/attach_plan.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

// A range of the flattened model.
struct ParameterRange {
  uint64_t first = 0;
  uint64_t count = 0;
};

class FlatWeights {
 public:
  // Both must outlive this.
  FlatWeights(const AttachPlan* plan, Processor* processor);

  uint64_t size() const { return ends_.back(); }
  ParameterRange all() const { return {0, size()}; }
  // The `index`th of `parts` ranges of about equal size.
  ParameterRange Part(uint32_t index, uint32_t parts) const;
  // From `parameter` to the end of its tensor; empty in a running statistic.
  ParameterRange RestOfWeight(uint64_t parameter) const;

  // Calls options.touch. Call it before any access to the weights other than by this class.
  void Touch(ParameterRange range, bool writes) const;
  // The same for the whole model, unless the run has fragments: those touch their own parts.
  void TouchUnfragmented(bool writes) const;

  // Copy between host memory and the parameters from `first` on.
  Status Read(const Weights& weights, uint64_t first, std::span<float> to) const;
  Status Write(const Weights& weights, uint64_t first, std::span<const float> from) const;
  // Replaces `values` by those of the ranges. Ignores a failure of the GPU: the round reports
  // it.
  void Sample(const Weights& weights, std::span<const ParameterRange> ranges,
              std::vector<float>* values) const;

 private:
  size_t TensorOf(uint64_t parameter) const;
  // Calls copy(values, done, count) for the part of `range` in each tensor.
  template <typename Copy>
  Status ForEachTensor(const Weights& weights, ParameterRange range, const Copy& copy) const;

  const AttachPlan* const plan_;
  Processor* const processor_;
  std::vector<uint64_t> ends_;  // of each tensor
};

}  // namespace weightmesh::client
