// Samples a few weights around each sync, for the detection of replicas that train on identical
// batches.
//
// In a sync, or *turn*, the replica *publishes* its weights for the peers, and later *mixes*
// (averages) theirs into its own. The training may go on in between. The detector needs the change
// by training (published_ - before_) apart from the change by averaging (pulls_). So `unmoved_`
// tracks where the weights would be without any training since the last publish.
//
// Each sample is one contiguous range in the middle of a tensor, so that a GPU delivers it in a
// single copy.
#include "client/src/replica/turn_sampler.h"

#include <algorithm>
#include <span>

namespace weightmesh::client {
namespace {

// How many tensors are sampled, and how many values of each. Each tensor costs a copy from the GPU.
constexpr size_t kSampledTensorsMax = 16;
constexpr uint64_t kSampleSizeMax = 512;

}  // namespace

// Chooses the ranges to sample, among the tensors that an optimizer can train.
TurnSampler::TurnSampler(const AttachPlan& plan, const FlatWeights* flat) : flat_(flat) {
  std::vector<std::pair<size_t, ParameterRange>> all;
  uint64_t first = 0;
  for (size_t k = 0; k < plan.tensor_parameters.size(); ++k) {
    const uint64_t parameters = plan.tensor_parameters[k];
    if (parameters != 0 && plan.request.tensors[k].kind == attach::TensorKind::kWeight) {
      const uint64_t count = std::min(parameters, kSampleSizeMax);
      all.push_back({k, {first + (parameters - count) / 2, count}});
    }
    first += parameters;
  }
  // Takes one tensor from each of some equal groups. Most models repeat a few kinds of tensors, so
  // the position within the group varies, or all samples could be of one kind.
  const size_t groups = std::min(all.size(), kSampledTensorsMax);
  for (size_t k = 0; k < groups; ++k) {
    const size_t begin = all.size() * k / groups;
    const size_t end = all.size() * (k + 1) / groups;
    const auto& [tensor, range] = all[begin + k % (end - begin)];
    tensors_.push_back(tensor);
    ranges_.push_back(range);
  }
}

// Something other than training has changed the weights, so the current turn cannot be used.
void TurnSampler::Reset(const Weights& weights) {
  flat_->Sample(weights, ranges_, &unmoved_);
  before_.clear();
}

void TurnSampler::BeforePublish(const Weights& weights) {
  flat_->Sample(weights, ranges_, &published_);
  before_ = unmoved_;
  unmoved_ = published_;
}

// pulls_ holds the weights before the mix until AfterMix turns it into the difference.
void TurnSampler::BeforeMix(const Weights& weights) { flat_->Sample(weights, ranges_, &pulls_); }

void TurnSampler::AfterMix(const Weights& weights) {
  flat_->Sample(weights, ranges_, &mixed_);
  for (size_t i = 0; i < unmoved_.size(); ++i) {
    pulls_[i] = mixed_[i] - pulls_[i];
    unmoved_[i] += pulls_[i];
  }
}

// Passes the last complete turn to the detector, without the tensors that are frozen at present.
void TurnSampler::ShowTurn(const Weights& weights, SameDataWatch* watch) const {
  if (before_.empty()) return;
  size_t first = 0;
  for (size_t k = 0; k < ranges_.size(); ++k) {
    const auto of_range = [&](std::span<const float> values) {
      return values.subspan(first, ranges_[k].count);
    };
    if (weights.untrained == nullptr || weights.untrained[tensors_[k]] == 0) {
      watch->See(tensors_[k], {of_range(before_), of_range(published_), of_range(pulls_)});
    }
    first += ranges_[k].count;
  }
}

}  // namespace weightmesh::client
