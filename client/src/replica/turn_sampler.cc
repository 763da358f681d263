// Samples the weights around each sync round, for the detection of identical batches
// (turn_sampler.h). Each sample is one contiguous range in the middle of a tensor, so that a GPU
// delivers it in a single copy.
#include "client/src/replica/turn_sampler.h"

#include <algorithm>
#include <span>

namespace weightmesh::client {
namespace {

// How many tensors are sampled, and how many values of each. Each tensor costs a copy from the GPU.
constexpr size_t kPlacesMax = 16;
constexpr uint64_t kPlaceParametersMax = 512;

}  // namespace

TurnSampler::TurnSampler(const AttachPlan& plan, const FlatWeights* flat) : flat_(flat) {
  std::vector<std::pair<size_t, ParameterRange>> all;
  uint64_t first = 0;
  for (size_t k = 0; k < plan.tensor_parameters.size(); first += plan.tensor_parameters[k++]) {
    const uint64_t parameters = plan.tensor_parameters[k];
    if (parameters == 0 || plan.request.tensors[k].kind != attach::TensorKind::kWeight) continue;
    const uint64_t count = std::min(parameters, kPlaceParametersMax);
    all.push_back({k, {first + (parameters - count) / 2, count}});
  }
  // Most models repeat a few kinds of tensors, so equal distances could hit only one kind.
  const size_t places = std::min(all.size(), kPlacesMax);
  for (size_t k = 0; k < places; ++k) {
    const size_t begin = all.size() * k / places;
    const auto& [tensor, range] = all[begin + k % (all.size() * (k + 1) / places - begin)];
    tensors_.push_back(tensor);
    ranges_.push_back(range);
  }
}

void TurnSampler::Reset(const Weights& weights) {
  flat_->Sample(weights, ranges_, &unmoved_);
  before_.clear();
}

void TurnSampler::BeforePublish(const Weights& weights) {
  flat_->Sample(weights, ranges_, &published_);
  before_ = unmoved_;
  unmoved_ = published_;
}

void TurnSampler::BeforeMix(const Weights& weights) { flat_->Sample(weights, ranges_, &pulls_); }

void TurnSampler::AfterMix(const Weights& weights) {
  flat_->Sample(weights, ranges_, &mixed_);
  for (size_t i = 0; i < unmoved_.size(); ++i) {
    pulls_[i] = mixed_[i] - pulls_[i];
    unmoved_[i] += pulls_[i];
  }
}

void TurnSampler::ShowTurn(const Weights& weights, SameDataWatch* watch) const {
  if (before_.empty()) return;
  size_t first = 0;
  for (size_t k = 0; k < ranges_.size(); first += ranges_[k++].count) {
    const auto own = [&](std::span<const float> values) {
      return values.subspan(first, ranges_[k].count);
    };
    if (weights.untrained == nullptr || weights.untrained[tensors_[k]] == 0) {
      watch->See(tensors_[k], {own(before_), own(published_), own(pulls_)});
    }
  }
}

}  // namespace weightmesh::client
