// FlatWeights: presents the trainer's tensors, on the CPU or a GPU, as one flat array of
// parameters, and copies ranges of it to and from host memory. The sync code addresses the model by
// such ranges, and need not know where one tensor ends. It runs on the trainer's thread.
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
  // `plan` describes the tensors, and `processor` does the copying on their device. Both must
  // outlive this.
  FlatWeights(const AttachPlan* plan, Processor* processor);

  uint64_t size() const { return ends_.back(); }
  ParameterRange all() const { return {0, size()}; }
  // The `index`th of `parts` ranges of about equal size.
  ParameterRange Part(uint32_t index, uint32_t parts) const;
  // The range from `parameter` to the end of its tensor. It is empty if that tensor is a buffer
  // such as BatchNorm's running mean.
  ParameterRange RestOfWeight(uint64_t parameter) const;

  // Tells the trainer that a range is about to be read or written (options.touch). A trainer with
  // 16-bit weights then refreshes its float32 copy of that range. Call it before any access to the
  // weights that does not go through this class.
  void Touch(ParameterRange range, bool writes) const;
  // Touches the whole model, unless the run syncs it in fragments. In that case the code for each
  // fragment touches only its own range.
  void TouchUnfragmented(bool writes) const;

  // Copy between host memory and the parameters from `first` on.
  Status Read(const Weights& weights, uint64_t first, std::span<float> to) const;
  Status Write(const Weights& weights, uint64_t first, std::span<const float> from) const;
  // Replaces `values` with those of all `ranges`, one after another. It ignores a failure of the
  // GPU, which the next sync reports anyway.
  void Sample(const Weights& weights, std::span<const ParameterRange> ranges,
              std::vector<float>* values) const;

 private:
  size_t TensorOf(uint64_t parameter) const;
  // Calls copy(values, done, count) for the part of `range` in each tensor. `values` points into
  // the tensor, and `done` is how many parameters of the range come before.
  template <typename Copy>
  Status ForEachTensor(const Weights& weights, ParameterRange range, const Copy& copy) const;

  const AttachPlan* const plan_;
  Processor* const processor_;
  std::vector<uint64_t> ends_;  // by tensor: the flat index after its last parameter
};

}  // namespace weightmesh::client
