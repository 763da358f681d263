// The turns of the fragments, and the guard against unusable weights.
#include "client/src/fragment_stream.h"

#include <algorithm>
#include <string>
#include <utility>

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
}

Status FragmentStream::Set(const weightmesh_streaming& settings) {
  constexpr uint64_t kChoices = WEIGHTMESH_CHOOSE_RATE | WEIGHTMESH_CHOOSE_MOMENTUM;
  if (settings.chosen > kChoices || (settings.chosen != 0 && settings.local_steps == 0)) {
    return Invalid("streaming.chosen is " + std::to_string(settings.chosen) + " and local_steps " +
                   std::to_string(settings.local_steps) +
                   ": give a sum of weightmesh_choice, and with it the local steps");
  }
  OuterTerms terms;
  terms.has_begun = true;
  terms.local_steps = settings.local_steps;
  if ((settings.chosen & WEIGHTMESH_CHOOSE_RATE) == 0) {
    terms.rate = settings.outer_rate == 0 ? 1 : settings.outer_rate;
  }
  if ((settings.chosen & WEIGHTMESH_CHOOSE_MOMENTUM) == 0) terms.momentum = settings.outer_momentum;
  const double rate = terms.rate.value_or(1);
  const double momentum = terms.momentum.value_or(0);
  if (!(rate > 0 && rate <= 2) || !(momentum >= 0 && momentum < 1)) {
    return Invalid("streaming.outer_rate is " + std::to_string(rate) + " and outer_momentum is " +
                   std::to_string(momentum) +
                   ": give a rate above 0 and at most 2, and a momentum from 0 to less than 1");
  }
  if (settings.peers > peers_) {
    return Invalid("streaming.peers is " + std::to_string(settings.peers) + " and options.peers " +
                   std::to_string(peers_) + ": give at most that, or 0");
  }
  Follow(terms, settings.peers);
  return {};
}

void FragmentStream::Follow(const OuterTerms& terms, uint64_t peers) {
  const double rate = terms.has_begun ? terms.rate.value_or(0.55) : 1;
  const double usual = terms.local_steps <= 10 ? 0.7 : 0.85;
  const double momentum = terms.has_begun ? terms.momentum.value_or(usual) : 0;
  const bool only_averages = rate == 1 && momentum == 0;
  const bool has_few_steps = terms.local_steps != 0 && terms.local_steps < kReplacingFragmentsMin;
  outer_ = {static_cast<float>(rate), static_cast<float>(momentum + rate - 1),
            !only_averages && !has_few_steps && model_.fragments >= kReplacingFragmentsMin};
  peers_max_ = peers;
}

Status FragmentStream::Reset(const Weights& weights) {
  in_flight_.reset();
  flat_->Touch(flat_->all(), /*writes=*/false);
  return streamer_->Restart(weights);
}

Status FragmentStream::TakeStaged(const Weights& weights) {
  flat_->Touch(flat_->all(), /*writes=*/true);
  const Status status = streamer_->Restore(weights);
  return status.ok() ? Reset(weights) : status;
}

Status FragmentStream::Publish(const SealKey& key, uint64_t step, const Weights& weights,
                               std::byte* slot, Ailment* ailment) {
  const auto fragment = static_cast<uint32_t>(key.round % model_.fragments);
  in_flight_ = fragment;
  flat_->Touch(flat_->Part(fragment, model_.fragments), /*writes=*/false);
  Move move;
  if (Status status = streamer_->Publish(fragment, key, weights, slot, &move); !status.ok()) {
    return status;
  }
  History& history = histories_[fragment];
  history.guard.BeginRound(step - std::min(step, std::exchange(history.step, step)));
  if (move.is_finite && !history.guard.IsFar(move.squared)) {
    history.guard.EndRound(JumpGuard::Finding::kCalm, move.squared);
    return {};
  }
  // A move that comes again and again is real, and the guard lets it pass then.
  if (move.is_finite) history.guard.EndRound(JumpGuard::Finding::kOtherIsFar, 0);
  *ailment = move.is_finite ? Ailment::kJumped : Ailment::kNotFinite;
  flat_->Touch(flat_->all(), /*writes=*/true);
  const Status status = streamer_->Restore(weights);
  return status.ok() ? streamer_->Publish(fragment, key, weights, slot, &move) : status;
}

Status FragmentStream::Apply(std::span<const Delivery> deliveries, float alpha,
                             const std::byte* own_slot, bool has_outer_step, const Weights& weights,
                             std::span<SegmentMix> results, ReachCount* reach) {
  if (!in_flight_.has_value()) return {};
  flat_->Touch(flat_->Part(*in_flight_, model_.fragments), /*writes=*/true);
  in_flight_.reset();
  return streamer_->Apply(deliveries, alpha, own_slot, has_outer_step ? outer_ : OuterStep{},
                          weights, results, reach);
}

}  // namespace weightmesh::client
