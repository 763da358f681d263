// A sample is a stretch in the middle of a tensor, so a GPU gives it in one copy.
#include "client/src/guards/turn_sampler.h"

#include <algorithm>
#include <span>

namespace weightmesh::client {
namespace {

constexpr size_t kPlacesMax = 16;
constexpr uint64_t kPlaceParametersMax = 512;

}  // namespace

TurnSampler::TurnSampler(const AttachPlan& plan, const FlatWeights* flat) : flat_(flat) {
  std::vector<Place> all;
  uint64_t first = 0;
  for (size_t k = 0; k < plan.tensor_parameters.size(); first += plan.tensor_parameters[k++]) {
    const uint64_t parameters = plan.tensor_parameters[k];
    if (parameters == 0 || plan.request.tensors[k].kind != attach::TensorKind::kWeight) continue;
    const uint64_t count = std::min(parameters, kPlaceParametersMax);
    all.push_back({k, {first + (parameters - count) / 2, count}});
  }
  // Most models repeat a few kinds of tensors, so equal distances could meet only one kind.
  const size_t places = std::min(all.size(), kPlacesMax);
  for (size_t k = 0; k < places; ++k) {
    const size_t begin = all.size() * k / places;
    places_.push_back(all[begin + k % (all.size() * (k + 1) / places - begin)]);
  }
}

// A failure of the GPU shows in the round itself.
void TurnSampler::Read(const Weights& weights, std::vector<float>* values) const {
  values->clear();
  for (const Place& place : places_) {
    values->resize(values->size() + place.stretch.count);
    (void)flat_->Read(weights, place.stretch.first, std::span(*values).last(place.stretch.count));
  }
}

void TurnSampler::Reset(const Weights& weights) {
  Read(weights, &unmoved_);
  before_.clear();
}

void TurnSampler::BeforePublish(const Weights& weights) {
  Read(weights, &published_);
  before_ = unmoved_;
  unmoved_ = published_;
}

void TurnSampler::BeforeMix(const Weights& weights) { Read(weights, &pulls_); }

void TurnSampler::AfterMix(const Weights& weights) {
  Read(weights, &mixed_);
  for (size_t i = 0; i < unmoved_.size(); ++i) {
    pulls_[i] = mixed_[i] - pulls_[i];
    unmoved_[i] += pulls_[i];
  }
}

void TurnSampler::ShowTurn(const Weights& weights, SameDataWatch* watch) const {
  if (before_.empty()) return;
  size_t first = 0;
  for (const Place& place : places_) {
    const auto own = [&](std::span<const float> values) {
      return values.subspan(first, place.stretch.count);
    };
    if (weights.untrained == nullptr || weights.untrained[place.tensor] == 0) {
      watch->See(place.tensor, {own(before_), own(published_), own(pulls_)});
    }
    first += place.stretch.count;
  }
}

}  // namespace weightmesh::client
