// A sample is a stretch in the middle of a tensor, so a GPU gives it in one copy.
#include "client/src/turn_sampler.h"

#include <algorithm>
#include <span>
#include <utility>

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
std::vector<float> TurnSampler::Read(const Weights& weights) const {
  std::vector<float> values;
  for (const Place& place : places_) {
    values.resize(values.size() + place.stretch.count);
    (void)flat_->Read(weights, place.stretch.first, std::span(values).last(place.stretch.count));
  }
  return values;
}

void TurnSampler::Reset(const Weights& weights) {
  unmoved_ = Read(weights);
  before_.clear();
}

void TurnSampler::BeforePublish(const Weights& weights) {
  published_ = Read(weights);
  before_ = std::exchange(unmoved_, published_);
}

void TurnSampler::BeforeMix(const Weights& weights) { pulls_ = Read(weights); }

void TurnSampler::AfterMix(const Weights& weights) {
  const std::vector<float> mixed = Read(weights);
  for (size_t i = 0; i < unmoved_.size(); ++i) {
    pulls_[i] = mixed[i] - pulls_[i];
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
