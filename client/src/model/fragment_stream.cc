// Publishes one fragment of the model per round, and applies the peers' average with an outer step
// when the round ends (fragment_stream.h). If a fragment is not finite or has jumped, all weights
// first return to the *outer buffer*, which holds the model as of the last outer step.
#include "client/src/model/fragment_stream.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <string>
#include <utility>

#include "client/src/weights/fragment_plan.h"

namespace weightmesh::client {
namespace {

// With fewer fragments, too many steps would be lost if the result replaced the weights.
constexpr uint32_t kReplacingFragmentsMin = 6;

}  // namespace

FragmentStream::FragmentStream(const AttachPlan& plan, const ArenaLayout& arena,
                               const FlatWeights* flat)
    : flat_(flat), peers_(plan.request.peers) {
  model_.tensor_parameters = plan.tensor_parameters;
  for (const attach::Tensor& tensor : plan.request.tensors) {
    model_.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  model_.parameters = flat->size();
  model_.fragments = std::max(plan.request.fragments, 1u);
  model_.wire = plan.request.wire;
  model_.arena = arena;
  histories_.resize(model_.fragments);
  steps_.resize(model_.tensor_parameters.size());
  // A modulo wire without fragments has no outer step.
  for (uint32_t fragment = 0; fragment < plan.request.fragments; ++fragment) {
    History& history = histories_[fragment];
    history.parts = PartsOf(model_, fragment);
    history.left.resize(CountSamples(history.parts));
    history.first_part = rule_.tensors();
    for (const StreamPart& part : history.parts) {
      rule_.Add(plan.request.tensors[part.tensor].name, part.parameters);
    }
  }
}

Status FragmentStream::Set(const weightmesh_streaming& settings) {
  OuterOptions terms;
  if (Status status = ReadOuterOptions(settings, &terms); !status.ok()) return status;
  if (settings.peers > peers_) {
    return Invalid("streaming.peers is " + std::to_string(settings.peers) + " and options.peers " +
                   std::to_string(peers_) + ": give at most that, or 0");
  }
  terms_ = terms;
  peers_max_ = settings.peers;
  streamer_->SetDistantHalvings(DistantHalvings(terms));
  return {};
}

Status FragmentStream::Reset(const Weights& weights) {
  in_flight_.reset();
  flat_->Touch(flat_->all(), /*writes=*/false);
  Status status = streamer_->Restart(weights);
  SampleOuterBuffer();
  return status;
}

// A weight without momentum stays exactly without, and one that was not finite begins anew.
void FragmentStream::Shift(uint64_t first, std::span<const float> before,
                           std::span<const float> after) {
  const auto shift = [&](size_t i, float* value) {
    const float shifted = after[i] + (*value - before[i]);
    if (std::isfinite(after[i])) *value = std::isfinite(shifted) ? shifted : after[i];
  };
  float* const outer = streamer_->outer_buffer() + first;
  for (size_t i = 0; i < after.size(); ++i) shift(i, &outer[i]);
  for (History& history : histories_) {
    for (const StreamPart& part : history.parts) {
      for (uint32_t k = 0; k < SamplesOf(part.parameters); ++k) {
        const uint64_t place = part.first + SamplePlace(part.parameters, k);
        if (place < first || place >= first + after.size()) continue;
        shift(place - first, &history.left[part.first_sample + k]);
      }
    }
  }
}

void FragmentStream::SampleOuterBuffer() {
  for (History& history : histories_) SampleOuterBuffer(history, &history.left);
}

void FragmentStream::SampleOuterBuffer(const History& history, std::vector<float>* samples) const {
  samples->resize(history.left.size());
  for (const StreamPart& part : history.parts) {
    CopySamples(streamer_->outer_buffer() + part.first, part.parameters,
                samples->data() + part.first_sample);
  }
}

Status FragmentStream::TakeStaged(const Weights& weights) {
  flat_->Touch(flat_->all(), /*writes=*/true);
  const Status status = streamer_->Restore(weights);
  return status.ok() ? Reset(weights) : status;
}

Status FragmentStream::Publish(const SealKey& key, std::optional<uint64_t> step,
                               const Weights& weights, std::byte* slot, Anomaly* anomaly) {
  const auto fragment = static_cast<uint32_t>(key.round % model_.fragments);
  in_flight_ = fragment;
  flat_->Touch(flat_->Part(fragment, model_.fragments), /*writes=*/false);
  Status status = streamer_->Publish(fragment, key, weights, slot, &move_);
  if (!status.ok()) return status;
  History& history = histories_[fragment];
  if (step.has_value()) {
    history.stride = *step - std::min(*step, std::exchange(history.step, *step));
    history.guard.BeginRound(history.stride);
  }
  const bool is_calm = move_.is_finite && !history.guard.IsFar(move_.squared);
  bool is_cut = false;
  if (move_.is_finite && !is_calm) status = FindCut(fragment, weights, &is_cut);
  if (!status.ok()) return status;
  if (is_calm) {
    if (step.has_value()) history.guard.EndRound(JumpGuard::Finding::kCalm, move_.squared);
  } else if (!is_cut) {
    // A move that comes again and again is real, and the guard lets it pass then.
    if (move_.is_finite) history.guard.EndRound(JumpGuard::Finding::kOtherIsFar, 0);
    *anomaly = move_.is_finite ? Anomaly::kJumped : Anomaly::kNotFinite;
    flat_->Touch(flat_->all(), /*writes=*/true);
    status = streamer_->Restore(weights);
    SampleOuterBuffer();
    if (status.ok()) status = streamer_->Publish(fragment, key, weights, slot, &move_);
  }
  return status.ok() ? Sample(weights, history, &published_) : status;
}

Status FragmentStream::FindCut(uint32_t fragment, const Weights& weights, bool* is_cut) {
  const std::vector<StreamPart> parts = PartsOf(model_, fragment);
  std::vector<float> published(CountSamples(parts));
  if (Status status = streamer_->Sample(weights, published.data()); !status.ok()) return status;
  double squared = 0;
  for (const StreamPart& part : parts) {
    std::vector<float> before(SamplesOf(part.parameters));
    CopySamples(streamer_->outer_buffer() + part.first, part.parameters, before.data());
    squared += static_cast<double>(part.parameters) *
               CutSquared(before, std::span(published).subspan(part.first_sample, before.size()),
                          move_.tensors[part.tensor]);
  }
  *is_cut = squared >= move_.squared / 2;
  return {};
}

Status FragmentStream::Sample(const Weights& weights, const History& history,
                              std::vector<float>* samples) {
  samples->resize(history.left.size());
  return samples->empty() ? Status{} : streamer_->Sample(weights, samples->data());
}

void FragmentStream::ChooseSteps(const History& history, bool has_outer_step,
                                 const Weights& weights) {
  OuterOptions terms = terms_;
  terms.has_begun &= has_outer_step;
  // A round takes the same share of the local steps as of the model, but at least one step.
  const bool is_round_short =
      model_.fragments >= kReplacingFragmentsMin &&
      (terms.local_steps == 0 || terms.local_steps >= kReplacingFragmentsMin);
  const uint64_t steps = std::max(history.stride, terms.local_steps);
  for (size_t k = 0; k < history.parts.size(); ++k) {
    const StreamPart& part = history.parts[k];
    const auto own = [&part](std::span<const float> samples) {
      return samples.subspan(part.first_sample, SamplesOf(part.parameters));
    };
    const TensorSight sight = {own(history.left),
                               own(published_),
                               own(now_),
                               move_.tensors[part.tensor],
                               steps,
                               weights.untrained == nullptr || weights.untrained[part.tensor] == 0};
    OuterStep& step = steps_[part.tensor];
    step = rule_.Choose(history.first_part + k, terms, sight);
    if (!is_round_short) step.replaces = 0;
  }
}

Status FragmentStream::Apply(std::span<const Delivery> deliveries, float alpha, bool has_outer_step,
                             const Weights& weights, std::span<SegmentMix> results,
                             ReachCount* reach) {
  ended_ = nullptr;
  if (!in_flight_.has_value()) return {};
  History& history = histories_[*in_flight_];
  flat_->Touch(flat_->Part(*in_flight_, model_.fragments), /*writes=*/true);
  in_flight_.reset();
  Status status = Sample(weights, history, &now_);
  if (!status.ok()) return status;
  ChooseSteps(history, has_outer_step, weights);
  for (const Delivery& delivery : deliveries) {
    const uint32_t halvings = std::max(delivery.halvings.own, delivery.halvings.source);
    rule_.NoteShare(std::min(halvings, kHalvingsMax), terms_);
  }
  ended_ = &history;
  left_before_ = history.left;
  SampleOuterBuffer(history, &outer_before_);
  status = streamer_->Apply(deliveries, alpha, steps_, weights, results, reach);
  SampleOuterBuffer(history, &outer_after_);
  return status.ok() ? Sample(weights, history, &history.left) : status;
}

// The outer buffer has gone a known share of the way to the average, which gives that average.
void FragmentStream::ShowTurn(const Weights& weights, SameDataWatch* watch) const {
  if (ended_ == nullptr) return;
  std::vector<float> pulls = outer_after_;
  for (size_t k = 0; k < ended_->parts.size(); ++k) {
    const StreamPart& part = ended_->parts[k];
    if (model_.is_statistic[part.tensor]) continue;
    if (weights.untrained != nullptr && weights.untrained[part.tensor] != 0) continue;
    const size_t count = SamplesOf(part.parameters);
    for (size_t i = part.first_sample; i < part.first_sample + count; ++i) {
      const float outer = outer_before_[i];
      pulls[i] = (pulls[i] - outer) / steps_[part.tensor].rate - (published_[i] - outer);
    }
    const auto own = [&](std::span<const float> all) {
      return all.subspan(part.first_sample, count);
    };
    watch->See(ended_->first_part + k, {own(left_before_), own(published_), own(pulls)});
  }
}

}  // namespace weightmesh::client
