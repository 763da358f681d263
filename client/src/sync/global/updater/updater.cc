// The trainer's side of syncing, which connects its weights x with the global model g.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The trainer calls Advance after each training step, which does the following:
// 1. It classifies weights that the script has loaded. A rollback is called a *reset*.
// 2. It applies the outer steps that have arrived to x.
// 3. It encodes x - g for the segments that are due, as *drafts*, and judges their size. A draft
//    with NaN or an implausible jump is never sent: g replaces x instead.
//
// x contains an update all along. So the outer step that *answers* the update also subtracts it
// from x, and the training counts only once. A *consensus* is an exact average of all replicas'
// weights. A *merge* is an update with the training of the side that has lost after a network
// partition.
//
// The caller holds the protocol's lock, and `unlocked` releases it for the long *passes* over x.
// The segments of a pass are *pinned* meanwhile, which holds back all messages that would change
// them.
//
// `model_` is g, and its changes() are the outer steps that x still lacks. Version::training is a
// segment's logical clock, which rises with each outer step. `loads_` tracks what the script has
// loaded, and `monitor_` learns the normal size of updates. `segments_` has for each segment:
// - `trained`, the total training at its last update, and `began_at`, the logical time at which its
//   next update has begun. Owners drop an update that has begun too long ago.
// - `has_reset`, from the Submit of a reset until x gets the outer step that answers it.
// - `has_merge`, from when g has switched to the winning side until Submit.
#include "client/src/sync/global/updater/updater.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {

Updater::Updater(GlobalModel* model, Access access)
    : model_(*model), access_(std::move(access)), segments_(layout_.count()) {}

// Forgets the segment's local training, because x has just become g there.
void Updater::ResetSegment(uint32_t segment) {
  segments_[segment] = {.trained = trained_, .began_at = model_.VersionOf(segment).training};
  distances_.Set(segment, 0);
  consensus_window_.Reset(segment);
  loads_.Clear(segment);
}

// Starts all bookkeeping afresh, because x and g are equal or about to be.
void Updater::Restart(const Weights& weights, uint64_t step) {
  for (uint32_t k = 0; k < layout_.count(); ++k) ResetSegment(k);
  sync_monitor_.Restart();
  encoder_.Restart(weights);
  model_.BeginFollowing();
  // A GPU keeps its own copy of g, which is now stale.
  access_.coder->Invalidate(model_.values());
  schedule_.Restart(step);
}

// Starts a new global model from the trainer's weights: g = x.
Status Updater::Found(const Weights& weights, uint64_t step) {
  Status status = PassesOn(weights).ReadAll(model_.values());
  model_.Found(step);
  Restart(weights, step);
  return status;
}

// Sets x = g. Outer steps may arrive meanwhile, and those that g has when a segment is copied must
// not be applied again.
Status Updater::TakeGlobal(const Weights& weights, uint64_t step, const Unlocked& unlocked) {
  Restart(weights, step);
  return PassesOn(weights, unlocked).ReplaceAll(model_.values(), [this](uint32_t segment) {
    model_.changes().erase(segment);
    return true;
  });
}

// Whether x may hold a rollback or a merge that no update has carried yet. g then lacks it.
bool Updater::HasUnsentLoadOrMerge() const {
  return loads_.MayHoldReset() || std::ranges::any_of(segments_, &SegmentState::has_merge);
}

// The training since the segment's last update.
UpdateMonitor::Span Updater::TrainingSinceUpdate(uint32_t segment) const {
  const UpdateMonitor::Span& before = segments_[segment].trained;
  return {trained_.steps - before.steps, trained_.rates - before.rates,
          trained_.samples - before.samples};
}

// Counts a training step, and lets the Schedule choose what to send after it.
void Updater::BeginStep(const StepInputs& inputs, Protocol& protocol) {
  ++trained_.steps;
  if (std::isfinite(inputs.learning_rate)) trained_.rates += std::abs(inputs.learning_rate);
  if (std::isfinite(inputs.samples)) trained_.samples += std::abs(inputs.samples);
  schedule_.BeginStep(inputs, &protocol.context());
  bits_ = schedule_.bits();
  sync_monitor_.BeginStep(protocol.context(), schedule_.interval());
}

// Makes every segment send one update for the consensus with that `key`, and chooses their bits.
// `is_outdated` says that this replica is far behind the others.
void Updater::BeginConsensus(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol) {
  if (is_outdated) {
    bits_ = 0;  // the replica contributes nothing
  } else if (monitor_.is_calibrated()) {
    bits_ = schedule_.BitsOfConsensus(protocol.context());
  } else {
    bits_ = 32;  // the monitor cannot yet tell which changes are too large to quantize
  }
  in_consensus_ = true;
  sync_monitor_.Restart();
  consensus_window_.Reset();
  protocol.BeginConsensus(key, members);
}

void Updater::EndConsensus(Protocol& protocol) {
  in_consensus_ = false;
  protocol.EndConsensus();
  schedule_.Restart(UINT64_MAX);  // the next step is unknown, and will count as one step
}

// Queues the pending changes of x in `passes`. A segment that has its consensus result must stay as
// it is until the consensus has ended.
void Updater::QueueOuterSteps(Protocol& protocol, Passes* passes, Progress* progress) {
  for (const auto& [segment, values] : std::exchange(protocol.consensus().results(), {})) {
    passes->Replace(segment, values);
    ResetSegment(segment);
  }
  // Returning true removes a change that has been queued. Returning false keeps it for later.
  std::erase_if(model_.changes(), [&](const auto& entry) {
    const auto& [segment, change] = entry;
    if (protocol.consensus().HasResult(segment)) return false;
    SegmentState& state = segments_[segment];
    // Outer steps that come before the one with this replica's reset hold discarded training, which
    // that one takes back. So they are applied only together with it.
    const bool is_unanswered = protocol.updates().Find(segment) != nullptr;
    if (state.has_reset && is_unanswered) return false;
    state.has_merge |= change.has_merge;
    // Owners drop updates that began before a reset. This replica has trained on from the reset
    // weights, so its next update counts as beginning now.
    if (state.has_reset) state.began_at = model_.VersionOf(segment).training;
    state.has_reset = false;
    protocol.Pin(segment);  // g must not change while the pass reads it without the lock
    progress->parameters += layout_.segments[segment].size;
    // If the change brings a loss spike that the script's load was meant to undo, the load becomes
    // a reset.
    loads_.KeepOutSpikes(segment, change, model_.RecordOf(segment));
    // A piece (part of a tensor) with a reset that has not been sent yet gets no outer step.
    passes->Apply(segment, change, monitor_,
                  [this](const Piece& piece) { return loads_.Holds(piece); });
    return true;
  });
}

// Returns the segments that must send an update now.
std::vector<uint32_t> Updater::TakeDue(Protocol& protocol) {
  if (in_consensus_) return consensus_window_.TakeDue(protocol, bits_);
  // may_update() is false while the replica joins, or has run ahead of replicas that wait.
  return protocol.context().may_update() ? schedule_.TakeDue(protocol) : std::vector<uint32_t>();
}

// NaN is always an anomaly. A jump that repeats several times is real, and is let through.
Anomaly Updater::CheckForAnomaly(uint32_t segment, const UpdateEncoder::Verdict& verdict) {
  uint32_t& jumps = segments_[segment].jumps_in_a_row;
  jumps = verdict.has_jumped ? jumps + 1 : 0;
  if (!verdict.is_finite) return Anomaly::kNotFinite;
  return verdict.has_jumped && jumps <= JumpGuard::kRoundsKeptOut ? Anomaly::kJumped
                                                                  : Anomaly::kNone;
}

// Hands a draft to the protocol, and begins the segment's next update.
void Updater::Submit(const Draft& draft, const Weights& weights, Protocol& protocol) {
  WEIGHTMESH_INVARIANT(!model_.changes().contains(draft.segment));
  SegmentState& state = segments_[draft.segment];
  const UpdateEncoder::Summary summary = encoder_.Finish(draft, weights);
  const bool is_reset = (summary.flags & kReset) != 0;
  const uint64_t logical_time = model_.VersionOf(draft.segment).training;
  // The script has overwritten the weights if they were reset, or have changed so much that they
  // need 32 bits (kExact). A merge may need those, too.
  const bool sets_weights = (summary.flags & (kExact | kReset)) != 0 && !state.has_merge;
  UpdateMessage update = {
      .segment = draft.segment,
      // The owner then waits for the other replicas, whose scripts may make the same change.
      .sets_weights = sets_weights,
      .is_merge = state.has_merge,
      .run_step = protocol.context().trainer.step,
      .local_steps = static_cast<uint64_t>(draft.training.steps),
      // A reset is relative to the current version.
      .began_at = is_reset ? logical_time : state.began_at,
      .normal_rms = summary.normal_rms,
      .samples = static_cast<float>(draft.training.samples / std::max(draft.training.steps, 1.0)),
      .code = draft.code};
  if (in_consensus_) {
    update.consensus = protocol.consensus().key();
    update.consensus_members = protocol.consensus().members();
  }
  state = {.trained = trained_,
           .began_at = logical_time,
           .has_reset = is_reset,
           .jumps_in_a_row = state.jumps_in_a_row};
  distances_.Set(draft.segment, summary.squares);
  loads_.Sent(draft.segment);
  protocol.updates().Submit(std::move(update));
}

// The three steps at the top of this file. Before and after them, the SyncMonitor samples x, to see
// whether the script undoes the outer steps.
Status Updater::Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                        const Unlocked& unlocked) {
  Passes passes = PassesOn(weights, unlocked);
  // How far training alone has probably moved a piece (part of a tensor) since its last update.
  const auto typical = [this](uint32_t segment, const Piece& piece) {
    return monitor_.Typical(piece.number, TrainingSinceUpdate(segment).steps);
  };
  Status status = loads_.Classify(protocol, weights, typical, &passes);
  if (status.ok() && !in_consensus_)
    status = sync_monitor_.BeforeChanges(model_, weights, loads_, &passes);
  if (!status.ok()) return status;
  QueueOuterSteps(protocol, &passes, progress);
  status = SendDueUpdates(protocol, weights, &passes, progress);
  // Messages for pinned segments were held back. Handling them may give the other threads work.
  progress->has_news |= protocol.Unpin();
  if (status.ok()) status = sync_monitor_.AfterChanges(&passes);
  if (const SyncProblem problem = sync_monitor_.TakeProblem(); problem != SyncProblem::kNone)
    progress->problem = problem;
  return status;
}

// Sets x = g after an anomaly, except in segments that already hold the result of a consensus.
Status Updater::DiscardLocalTraining(Protocol& protocol, Passes* passes) {
  // x no longer contains the unanswered updates, so they must not be subtracted from it later.
  protocol.updates().Detach();
  sync_monitor_.Restart();
  return passes->ReplaceAll(model_.values(), [&](uint32_t segment) {
    if (protocol.consensus().HasResult(segment)) return false;
    model_.changes().erase(segment);
    loads_.Clear(segment);
    segments_[segment].has_merge = false;
    return true;
  });
}

// Encodes, checks and submits the updates that are due.
Status Updater::SendDueUpdates(Protocol& protocol, const Weights& weights, Passes* passes,
                               Progress* progress) {
  std::vector<Draft> drafts;
  for (const uint32_t segment : TakeDue(protocol)) {
    protocol.Pin(segment);
    const UpdateEncoder::Occasion occasion = {.is_merge = segments_[segment].has_merge,
                                              .is_consensus = in_consensus_};
    drafts.push_back(encoder_.Begin(segment, TrainingSinceUpdate(segment), occasion, weights));
  }
  // This also runs the passes that QueueOuterSteps has queued, even if there is no draft.
  Status status = encoder_.Encode(weights, bits_, passes, drafts);
  if (!status.ok() || drafts.empty()) return status;

  Anomaly anomaly = Anomaly::kNone;
  bool encodes_again = false;
  for (Draft& draft : drafts) {
    const UpdateEncoder::Verdict verdict = encoder_.Classify(&draft);
    encodes_again |= verdict.needs_more_bits;
    const Anomaly found = CheckForAnomaly(draft.segment, verdict);
    // If there are both, NaN is reported and not the jump.
    if (anomaly == Anomaly::kNone || found == Anomaly::kNotFinite) anomaly = found;
  }
  // A bad batch spoils all weights, so g replaces all of x. The drafts are then encoded again, and
  // now hold no change. kPlain keeps them out of the owner's momentum.
  if (anomaly != Anomaly::kNone) {
    progress->anomaly = anomaly;
    status = DiscardLocalTraining(protocol, passes);
    for (Draft& draft : drafts) std::ranges::fill(draft.flags, kPlain);
  }
  if (status.ok() && (encodes_again || anomaly != Anomaly::kNone))
    status = encoder_.Encode(weights, bits_, passes, drafts);
  if (!status.ok()) return status;
  for (const Draft& draft : drafts) {
    Submit(draft, weights, protocol);
    progress->parameters += layout_.segments[draft.segment].size;
  }
  progress->has_news = true;  // the caller must wake the network threads
  monitor_.Sum();             // updates its limits with what it has just learned
  return {};
}

}  // namespace weightmesh::client::global
