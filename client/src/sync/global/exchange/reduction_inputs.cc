// Collects the inputs of the outer optimizer for one *segment* (slice) of the shared model: which
// of the replicas' updates are too stale to count, and which replicas the mean is taken over.
//
// The segment's *owner* reduces the updates to an outer step. A *delegate* reduces only those of
// the replicas behind its uplink, to a *sum* for the owner. A message's `consensus` is 0 in
// training, and otherwise identifies an exact average that the script has asked for.
#include "client/src/sync/global/exchange/reduction_inputs.h"

#include <algorithm>
#include <map>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// Whether the delegate has dropped that replica's update from its sum, which it marks by a count of
// 0 in the update's tag.
bool IsDroppedIn(const UpdateMessage& update, PeerId id) {
  const auto found = std::ranges::find(update.senders, static_cast<uint32_t>(id));
  return found != update.senders.end() && update.tags[found - update.senders.begin()].count == 0;
}

// Whether an update must be dropped:
// - Training that began very many outer steps ago no longer lowers the loss. The few optimizer
//   steps before a pause are harmless, though, and loaded weights never become stale.
// - A *merge* is the difference between the two sides of a healed network partition. It is valid
//   only on the side that it was computed for. On another one it might add training twice.
bool IsTooStale(const Context& context, const UpdateMessage& update) {
  const GlobalModel& model = context.model;
  if (update.is_merge) return !model.StepsSince(update.segment, update.version.id).has_value();
  const bool began_long_ago = model.IsLongPast(update.segment, update.began_at);
  if (!began_long_ago || update.sets_weights) return false;
  const uint64_t steps_per_replica = update.local_steps / update.tags.size();
  // IdleStepsMax is about four sync intervals. After that many steps without an update, a replica
  // no longer counts as training.
  return steps_per_replica > context.IdleStepsMax();
}

// Builds the header of the owner's step, or of a delegate's sum, from the headers of its updates.
UpdateMessage HeaderOfResult(const Context& context, uint32_t segment,
                             const PendingUpdates::Choice& chosen) {
  const bool is_step = context.membership.Owns(segment);
  UpdateMessage result = {.segment = segment, .version = context.model.VersionOf(segment)};
  for (const PendingUpdates::Held* held : chosen) {
    const UpdateMessage& update = held->update;
    result.run_step = std::max(result.run_step, update.run_step);
    result.local_steps += update.local_steps;
    result.consensus = update.consensus;
    if (is_step) continue;  // only a sum has the remaining fields
    result.sets_weights |= update.sets_weights;
    result.is_merge |= update.is_merge;
    result.consensus_members = update.consensus_members;
    result.began_at = result.version.training;
    result.senders.push_back(static_cast<uint32_t>(held->senders.front()));
  }
  // Each outer step of training gets a later training step than the one before.
  if (is_step && result.consensus == 0)
    result.run_step = std::max(result.run_step, result.version.step + 1);
  return result;
}

// The replicas in a mean, each with the samples of one of its steps; 0: unknown.
using Counted = std::map<PeerId, float>;

// Adds those whose update can still be expected.
Counted WithExpected(const Context& context, Counted counted, uint64_t run_step) {
  std::erase_if(counted,
                [&](const auto& each) { return !context.membership.peers().contains(each.first); });
  for (const auto& [id, peer] : context.membership.peers()) {
    // `peer.step` is the step by which its next update is due.
    const bool has_sent_lately = peer.step + context.IdleStepsMax() >= run_step;
    if (peer.trains() && has_sent_lately) counted.emplace(id, peer.samples);
  }
  return counted;
}

// Of those that are known; 0 if none is.
float MeanSamples(const Counted& counted) {
  double sum = 0, known = 0;
  for (const auto& [id, samples] : counted) {
    sum += samples;
    known += samples > 0 ? 1 : 0;
  }
  return static_cast<float>(sum / std::max(known, 1.0));
}

}  // namespace

bool WillBeDropped(const Context& context, const UpdateMessage& update, PeerId sender) {
  return IsTooStale(context, update) || IsDroppedIn(update, sender);
}

Reduction PrepareReduction(const Context& context, uint32_t segment,
                           const PendingUpdates::Choice& chosen) {
  GlobalModel& model = context.model;
  Reduction reduction;
  reduction.segment = &model.layout().segments[segment];
  reduction.result = HeaderOfResult(context, segment, chosen);
  Counted senders;
  for (const PendingUpdates::Held* held : chosen) {
    UpdateMessage& update = reduction.updates.emplace_back(held->update);
    WEIGHTMESH_INVARIANT(!update.IsSettledBy(model.RecordOf(segment)));
    if (IsTooStale(context, update)) update.weight = 0;  // the step will drop it
    // If the update is a rollback, the outer optimizer must undo the steps that have overtaken it.
    if (!update.is_training() && reduction.last_steps.empty())
      reduction.last_steps = model.StepsOf(segment);
    for (const PeerId id : held->senders) {
      // An update without a step, as just before a consensus, has no samples of its own.
      const Peer* const peer = context.membership.Find(id);
      if (update.samples == 0 && peer != nullptr) update.samples = peer->samples;
      if (update.weight != 0 && !IsDroppedIn(update, id)) senders[id] = update.samples;
    }
  }
  const Counted counted = WithExpected(context, senders, reduction.result.run_step);
  reduction.replicas = counted.size();
  // A delegate weights the updates only among each other, and the owner weights their sum.
  reduction.result.samples = MeanSamples(reduction.result.is_sum() ? senders : counted);
  reduction.momentum_steps = context.trainer.momentum_steps;
  reduction.fixed_momentum = context.trainer.fixed_momentum;
  reduction.global.assign(model.ValuesOf(segment).begin(), model.ValuesOf(segment).end());
  reduction.pieces = model.RecordOf(segment).pieces;
  // The outer optimizer tells pretraining from fine-tuning by how far each tensor has moved (its
  // `peak`). If the run is known to be one or the other, that overrides the measurement.
  for (Record::Piece& piece : reduction.pieces) {
    // A peak of 1 is the largest that can be measured. kAdaptive means that the regime is unknown.
    if (context.trainer.is_from_scratch) piece.peak = 1;
    if (model.regime() != Regime::kAdaptive) piece.peak = PeakOf(model.regime());
  }
  return reduction;
}

}  // namespace weightmesh::client::global
