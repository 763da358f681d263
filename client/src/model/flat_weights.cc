// Reads and writes ranges of the *flattened model*, which is all the trainer's tensors one after
// another. The sync code addresses weights by such ranges. This file splits each range among the
// tensors that it covers, and a Processor copies the parts on the CPU or the GPU.
//
// Before any access it calls the trainer's `touch` callback, which lets Python refresh its float32
// copies of half-precision weights.
#include "client/src/model/flat_weights.h"

#include <algorithm>
#include <numeric>

namespace weightmesh::client {

FlatWeights::FlatWeights(const AttachPlan* plan, Processor* processor)
    : plan_(plan), processor_(processor), ends_(plan->tensor_parameters) {
  std::partial_sum(ends_.begin(), ends_.end(), ends_.begin());
}

// The `index`th of `parts` ranges of about equal size.
ParameterRange FlatWeights::Part(uint32_t index, uint32_t parts) const {
  const uint64_t first = FragmentBegin(size(), parts, index);
  return {first, FragmentBegin(size(), parts, index + 1) - first};
}

size_t FlatWeights::TensorOf(uint64_t parameter) const {
  return std::upper_bound(ends_.begin(), ends_.end(), parameter) - ends_.begin();
}

// The range from `parameter` to the end of its tensor. It is empty in a buffer such as a running
// mean.
ParameterRange FlatWeights::RestOfWeight(uint64_t parameter) const {
  const size_t tensor = TensorOf(parameter);
  const bool is_weight = plan_->request.tensors[tensor].kind == attach::TensorKind::kWeight;
  return {parameter, is_weight ? ends_[tensor] - parameter : 0};
}

void FlatWeights::Touch(ParameterRange range, bool writes) const {
  if (plan_->touch == nullptr) return;
  plan_->touch(range.first, range.count, writes ? 1 : 0, plan_->progress_context);
}

// A run that syncs the model in fragments touches each one separately, so this then does nothing.
void FlatWeights::TouchUnfragmented(bool writes) const {
  if (plan_->request.fragments == 0) Touch(all(), writes);
}

// Calls copy(values, done, count) for the part of `range` in each tensor. `values` points into the
// tensor, and `done` is how many parameters of the range come before.
template <typename Copy>
Status FlatWeights::ForEachTensor(const Weights& weights, ParameterRange range,
                                  const Copy& copy) const {
  for (uint64_t done = 0; done < range.count;) {
    const uint64_t parameter = range.first + done;
    const size_t tensor = TensorOf(parameter);
    const uint64_t left = ends_[tensor] - parameter;
    const uint64_t count = std::min(left, range.count - done);
    float* const values = weights.data[tensor] + (plan_->tensor_parameters[tensor] - left);
    if (Status status = copy(values, done, count); !status.ok()) return status;
    done += count;
  }
  return {};
}

Status FlatWeights::Read(const Weights& weights, uint64_t first, std::span<float> to) const {
  Touch({first, to.size()}, /*writes=*/false);
  return ForEachTensor(weights, {first, to.size()},
                       [&](const float* values, size_t done, size_t count) {
                         return processor_->Copy(weights, values, count, to.data() + done);
                       });
}

Status FlatWeights::Write(const Weights& weights, uint64_t first,
                          std::span<const float> from) const {
  Touch({first, from.size()}, /*writes=*/true);
  return ForEachTensor(weights, {first, from.size()},
                       [&](float* values, size_t done, size_t count) {
                         return processor_->Copy(weights, from.data() + done, count, values);
                       });
}

// Reads several ranges into one vector. A failure of the GPU is ignored here, because the next sync
// reports it anyway.
void FlatWeights::Sample(const Weights& weights, std::span<const ParameterRange> ranges,
                         std::vector<float>* values) const {
  values->clear();
  for (const ParameterRange& range : ranges) {
    values->resize(values->size() + range.count);
    (void)Read(weights, range.first, std::span(*values).last(range.count));
  }
}

}  // namespace weightmesh::client
