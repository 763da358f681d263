// Publish begins a round, and Mix ends it. The Streamer does the arithmetic, and this file makes
// two decisions:
// - Whether the fragment may be published. Its *move* is its distance from the outer buffer. If
//   that is NaN or implausibly large, all weights first return to the outer buffer.
// - Which outer step each *part* gets, which is the part of one tensor in the fragment. An
//   OuterRule chooses that from a few hundred *samples* of its values. They are taken at three
//   times: after the previous round (History::after_round), at the publish (at_publish_), and at
//   the end of the round (at_round_end_).
//
// Before any access to the weights, `flat_->Touch` tells the trainer which range is read or
// written. Reset, Shift and TakeStaged keep the outer buffer and the samples consistent when
// something other than training changes the weights.
//
// Other members: `in_flight_` is the fragment between Publish and Mix, and `move_` its move.
// `histories_` has, for each fragment, its parts, the step of its last publish, and the steps
// between the last two (`stride`). `outer_options_` holds the outer optimizer's settings, and
// `outer_steps_` the chosen outer step of each tensor. `ended_` is the fragment whose round has
// just ended, for ShowTurn.
#include "client/src/sync/fragments/fragment_engine.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <string>
#include <utility>

#include "client/src/weights/fragment_plan.h"

namespace weightmesh::client {
namespace {

// The result of a round may replace the weights, which discards the steps taken while it was in
// flight. With fewer fragments or local steps than this, that would be too large a share of the
// training. The result's difference from the published weights is then added to them instead.
constexpr uint32_t kReplacingFragmentsMin = 6;

}  // namespace

// Describes the model for the Streamer, and gives each fragment an empty History.
FragmentEngine::FragmentEngine(const AttachPlan& plan, const ArenaLayout& arena,
                               const FlatWeights* flat)
    : flat_(flat), peers_(plan.request.peers), has_fragments_(plan.request.fragments != 0) {
  model_.tensor_parameters = plan.tensor_parameters;
  for (const attach::Tensor& tensor : plan.request.tensors) {
    model_.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  model_.parameters = flat->size();
  model_.fragments = std::max(plan.request.fragments, 1u);
  model_.wire = plan.request.wire;
  model_.arena = arena;
  histories_.resize(model_.fragments);
  outer_steps_.resize(model_.tensor_parameters.size());
  // Registers each fragment's parts with the OuterRule. A run without fragments also uses this
  // class, as one fragment, if it sends only the low bits of each weight (the formats mod4 and
  // mod8). Such a run has no outer step, so this loop does nothing there.
  for (uint32_t fragment = 0; fragment < plan.request.fragments; ++fragment) {
    History& history = histories_[fragment];
    history.parts = PartsOf(model_, fragment);
    history.after_round.resize(CountSamples(history.parts));
    history.first_part = rule_.tensors();
    for (const StreamPart& part : history.parts) {
      rule_.Add(plan.request.tensors[part.tensor].name, part.parameters);
    }
  }
}

// Takes the outer optimizer's settings for the next rounds.
Status FragmentEngine::Set(const weightmesh_streaming& settings) {
  OuterOptions options;
  if (Status status = ReadOuterOptions(settings, &options); !status.ok()) return status;
  if (settings.peers > peers_) {
    return Invalid("streaming.peers is " + std::to_string(settings.peers) + " and options.peers " +
                   std::to_string(peers_) + ": give at most that, or 0");
  }
  outer_options_ = options;
  peers_max_ = settings.peers;
  // A peer on a slow link takes part in only 1 of 2^h rounds, and h is its number of *halvings*.
  // From some h on it is *distant*: too far away for the step towards it to be used as momentum.
  streamer_->SetDistantHalvings(DistantHalvings(options));
  return {};
}

// Something other than training has changed the weights. The outer buffer becomes the weights,
// which ends the momentum, and the round in flight is dropped.
Status FragmentEngine::Reset(const Weights& weights) {
  in_flight_.reset();
  flat_->Touch(flat_->all(), /*writes=*/false);
  Status status = streamer_->Restart(weights);
  SampleOuterBuffer();
  return status;
}

// The outer buffer moves as far as the weights, which keeps its momentum.
Status FragmentEngine::Average(const Weights& /*weights*/, const Barrier& barrier,
                               Anomaly* /*anomaly*/) {
  if (!has_fragments_) return barrier.average_in_windows(nullptr);
  return barrier.average_in_windows(std::bind_front(&FragmentEngine::Shift, this));
}

// An exact average of all replicas has changed some weights from `before` to `after`. This moves
// the outer buffer and the samples by as much, so that the momentum is kept.
void FragmentEngine::Shift(uint64_t first, std::span<const float> before,
                           std::span<const float> after) {
  // Keeps the distance of `value` from the weight. Subtracting first keeps a distance of 0 exactly
  // 0. If the distance was not finite, `value` becomes the new weight.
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
        shift(place - first, &history.after_round[part.first_sample + k]);
      }
    }
  }
}

// The weights equal the outer buffer, so its samples are the starting point of all fragments.
void FragmentEngine::SampleOuterBuffer() {
  for (History& history : histories_) SampleOuterBuffer(history, &history.after_round);
}

// Samples the outer buffer within one fragment.
void FragmentEngine::SampleOuterBuffer(const History& history, std::vector<float>* samples) const {
  samples->resize(history.after_round.size());
  for (const StreamPart& part : history.parts) {
    CopySamples(streamer_->outer_buffer() + part.first, part.parameters,
                samples->data() + part.first_sample);
  }
}

Status FragmentEngine::FetchModel(const JoinAttempt& attempt) {
  const Status status = attempt.fetch_state(/*is_brief=*/false);
  return status.ok() ? attempt.fetch_weights(stage(), /*is_optional=*/false) : status;
}

// A replica that joins receives the run's model into the outer buffer, which stage() lends it for
// that. This makes it the weights.
Status FragmentEngine::TakeStaged(const Weights& weights) {
  flat_->Touch(flat_->all(), /*writes=*/true);
  const Status status = streamer_->Restore(weights);
  return status.ok() ? Reset(weights) : status;
}

// Begins a round by writing its fragment into `slot`. That pass also measures how far the fragment
// has moved from the outer buffer. If the move is unusable, all weights return to the outer buffer,
// because a bad batch spoils all of them, and the fragment is written again. `key` names the
// replica and the round. `step` is empty if no training has preceded the round.
Status FragmentEngine::Publish(const SealKey& key, std::optional<uint64_t> step,
                               const Weights& weights, std::byte* slot, Anomaly* anomaly) {
  const auto fragment = static_cast<uint32_t>(key.round % model_.fragments);
  in_flight_ = fragment;
  flat_->Touch(flat_->Part(fragment, model_.fragments), /*writes=*/false);
  Status status = streamer_->Publish(fragment, key, weights, slot, &move_);
  if (!status.ok()) return status;
  History& history = histories_[fragment];
  if (step.has_value()) {
    history.stride = *step > history.step ? *step - history.step : 0;
    history.step = *step;
    history.guard.BeginRound(history.stride);
  }
  // The guard knows how far this fragment usually moves. There are three cases: a normal move, from
  // which the guard learns; a far one by pruning or clamping, which passes; and an unusable one.
  const bool is_normal = move_.is_finite && !history.guard.IsFar(move_.squared);
  bool is_clipped = false;
  if (move_.is_finite && !is_normal) status = DetectClipping(fragment, weights, &is_clipped);
  if (!status.ok()) return status;
  if (is_normal) {
    if (step.has_value()) history.guard.EndRound(JumpGuard::Finding::kCalm, move_.squared);
  } else if (!is_clipped) {
    // A far move that recurs is real. The guard lets one through after a few rejections in a row,
    // and kOtherIsFar is the finding by which it counts those, even though the move is this
    // replica's.
    if (move_.is_finite) history.guard.EndRound(JumpGuard::Finding::kOtherIsFar, 0);
    *anomaly = move_.is_finite ? Anomaly::kJumped : Anomaly::kNotFinite;
    flat_->Touch(flat_->all(), /*writes=*/true);
    status = streamer_->Restore(weights);
    SampleOuterBuffer();
    if (status.ok()) status = streamer_->Publish(fragment, key, weights, slot, &move_);
  }
  return status.ok() ? Sample(weights, history, &at_publish_) : status;
}

// Estimates from samples whether at least half of the fragment's squared move comes from weights
// that the script has pruned to 0 or clamped. No bad batch does that, so such a move is let
// through.
Status FragmentEngine::DetectClipping(uint32_t fragment, const Weights& weights, bool* is_clipped) {
  const std::vector<StreamPart> parts = PartsOf(model_, fragment);
  std::vector<float> published(CountSamples(parts));
  if (Status status = streamer_->Sample(weights, published.data()); !status.ok()) return status;
  double squared = 0;
  for (const StreamPart& part : parts) {
    std::vector<float> before(SamplesOf(part.parameters));
    CopySamples(streamer_->outer_buffer() + part.first, part.parameters, before.data());
    // CutSquared is the mean squared move per sample that pruning or clamping explains.
    squared += static_cast<double>(part.parameters) *
               CutSquared(before, std::span(published).subspan(part.first_sample, before.size()),
                          move_.tensors[part.tensor]);
  }
  *is_clipped = squared >= move_.squared / 2;
  return {};
}

// Samples the trainer's weights in the fragment that was published last.
Status FragmentEngine::Sample(const Weights& weights, const History& history,
                              std::vector<float>* samples) {
  samples->resize(history.after_round.size());
  return samples->empty() ? Status{} : streamer_->Sample(weights, samples->data());
}

// Chooses the outer step for each part of the fragment, from its samples at three times: after its
// previous round, when it was published, and now.
void FragmentEngine::ChooseSteps(const History& history, bool has_outer_step,
                                 const Weights& weights) {
  OuterOptions options = outer_options_;
  // Without `has_begun`, the rule chooses plain averaging.
  options.has_begun &= has_outer_step;
  // The round was in flight for 1 / fragments of the local steps, but for at least one step. Only
  // if that is a small share may its result replace the weights. 0 local steps mean "unknown".
  const bool is_round_short =
      model_.fragments >= kReplacingFragmentsMin &&
      (options.local_steps == 0 || options.local_steps >= kReplacingFragmentsMin);
  const uint64_t training_steps = std::max(history.stride, options.local_steps);
  for (size_t k = 0; k < history.parts.size(); ++k) {
    const StreamPart& part = history.parts[k];
    const auto samples_of_part = [&part](std::span<const float> samples) {
      return samples.subspan(part.first_sample, SamplesOf(part.parameters));
    };
    const bool is_trained = weights.untrained == nullptr || weights.untrained[part.tensor] == 0;
    const TensorSight sight = {.left = samples_of_part(history.after_round),
                               .published = samples_of_part(at_publish_),
                               .now = samples_of_part(at_round_end_),
                               .measure = move_.tensors[part.tensor],
                               .steps = training_steps,
                               .is_trained = is_trained};
    OuterStep& step = outer_steps_[part.tensor];
    step = rule_.Choose(history.first_part + k, options, sight);
    // `replaces` lets the round's result overwrite the weights (see kReplacingFragmentsMin).
    if (!is_round_short) step.replaces = 0;
  }
}

Status FragmentEngine::Mix(const ArrivedRound& round, const Weights& weights,
                           weightmesh_round* result) {
  // Without training, applying the round would only end the fragment's momentum.
  if (round.purpose == RoundPurpose::kBarrier) in_flight_.reset();
  ReachCount reach;
  if (Status status = Apply(round, weights, &reach); !status.ok()) return status;
  if (round.purpose == RoundPurpose::kTraining) result->warning = rule_.TakeWarning();
  result->out_of_reach = static_cast<double>(reach.out_of_reach) /
                         static_cast<double>(std::max<uint64_t>(reach.parameters, 1));
  return {};
}

// Averages the fragments of all peers into the weights at once, and takes the outer step. `reach`
// counts the values that were too far from this replica's for the formats mod4 and mod8 to decode.
Status FragmentEngine::Apply(const ArrivedRound& round, const Weights& weights, ReachCount* reach) {
  ended_ = nullptr;
  // The round was dropped, because the weights have been overwritten since its publish.
  if (!in_flight_.has_value()) return {};
  History& history = histories_[*in_flight_];
  flat_->Touch(flat_->Part(*in_flight_, model_.fragments), /*writes=*/true);
  in_flight_.reset();
  Status status = Sample(weights, history, &at_round_end_);
  if (!status.ok()) return status;
  // A replica on a slow link (`halvings` above 0) mixes only a share of its segments in each round.
  // An outer step would drive the others away.
  const bool has_outer_step =
      round.purpose == RoundPurpose::kTraining &&
      round.deliveries[round.deliveries.size() - round.segments].halvings.own == 0 &&
      std::ranges::any_of(round.deliveries, &Delivery::snapshot);
  ChooseSteps(history, has_outer_step, weights);
  // The rule warns the user if this replica or a peer is distant, and so adds little to the run.
  for (const Delivery& delivery : round.deliveries) {
    const uint32_t halvings = std::max(delivery.halvings.own, delivery.halvings.source);
    rule_.NoteShare(std::min(halvings, kHalvingsMax), outer_options_);
  }
  // ShowTurn needs samples from before and after the outer step.
  ended_ = &history;
  before_training_ = history.after_round;
  SampleOuterBuffer(history, &outer_before_);
  status =
      streamer_->Apply(round.deliveries, round.alpha, outer_steps_, weights, round.mixes, reach);
  SampleOuterBuffer(history, &outer_after_);
  return status.ok() ? Sample(weights, history, &history.after_round) : status;
}

// Passes samples of the last *turn* (a fragment's training and the round that follows it) to
// `watch`, which warns if the replicas train on identical batches. It needs the *pull*, which is
// the replicas' average minus this replica's published weights. The average is not stored, but
// follows from the outer buffer:
//
//   outer_after = outer_before + rate · (average - outer_before)
void FragmentEngine::ShowTurn(const Weights& weights, SameDataWatch* watch) const {
  if (ended_ == nullptr) return;
  std::vector<float> pulls(outer_after_.size());
  for (size_t k = 0; k < ended_->parts.size(); ++k) {
    const StreamPart& part = ended_->parts[k];
    // Buffers and frozen tensors say nothing about the batches.
    if (model_.is_statistic[part.tensor]) continue;
    if (weights.untrained != nullptr && weights.untrained[part.tensor] != 0) continue;
    const size_t count = SamplesOf(part.parameters);
    for (size_t i = part.first_sample; i < part.first_sample + count; ++i) {
      const float average_minus_outer =
          (outer_after_[i] - outer_before_[i]) / outer_steps_[part.tensor].rate;
      pulls[i] = average_minus_outer - (at_publish_[i] - outer_before_[i]);
    }
    const auto samples_of_part = [&](std::span<const float> all) {
      return all.subspan(part.first_sample, count);
    };
    watch->See(ended_->first_part + k, {samples_of_part(before_training_),
                                        samples_of_part(at_publish_), samples_of_part(pulls)});
  }
}

}  // namespace weightmesh::client
