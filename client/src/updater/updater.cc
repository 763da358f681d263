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
// Terms:
// - A *piece* is the part of one tensor that lies in one segment.
// - A *statistic* is a buffer such as BatchNorm's running mean, whose changes are not judged.
// - An update is *answered* once an outer step includes it. Applying that step also subtracts the
//   update from x, which has contained it all along, so that the training counts only once.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A piece's flags tell the owner how to treat it: kPlain (no momentum), kTrusted (no clipping),
//   kExact (32 bits), kReset (a rollback), and kLoaded (supports other replicas' rollbacks).
//
// Found or TakeGlobal comes first. Each training step then calls BeginStep and Advance. A consensus
// calls BeginConsensus, Advance until it has ended, and EndConsensus. The caller holds the
// protocol's lock, and `unlocked` releases it for the long passes over the weights.
//
// The helpers and the state:
// - `schedule_` says which segments are due, and `passes` batches the reads and writes of x.
// - `monitor_` knows the normal size of updates. It is *calibrated* once it has seen two.
// - `loads_` tracks loaded weights until an update has carried them. IsLoaded is true for any such
//   load, IsReset for a rollback, and Holds if the piece must get no outer steps meanwhile.
// - `model_.changes()` has, by segment, the outer steps that g has and x still lacks.
// - `trained_` sums the steps and learning rates so far. `decays_` has each piece's accumulated
//   weight decay at its last update, and `distances_` each segment's last sum of squares.
// - `segments_` has, by segment: `trained_` and the logical time (`began_at`) at its last update,
// whether
//   that was a reset which is still unanswered (`has_reset`), and whether x holds a losing branch's
//   training (`has_merge`).
#include "client/src/updater/updater.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// Each piece reports its weight decay, which the owner keeps out of the momentum. No real decay
// removes more than this share of a weight between two updates, so a larger value is ignored.
constexpr double kDecayShareMax = 0.5;
// A consensus sends only a window of its updates at a time. The window has one byte for this many
// parameters, within the next two limits. A smaller one leaves the link idle, and a larger one only
// takes memory.
constexpr size_t kConsensusWindowParts = 32;
constexpr size_t kConsensusWindowBytesMin = 4 << 20;
constexpr size_t kConsensusWindowBytesMax = 32 << 20;
// Each owner gets at least this many segments at a time, so that none is idle.
constexpr size_t kConsensusSegmentsPerOwner = 4;
// The least bits for loaded weights. With 2 bits, the quantization error would leave about a third
// of the change that a rollback is meant to discard.
constexpr uint32_t kResetBitsMin = 8;

// The bits per value for a piece with these flags. If `usual` is 0, the update carries no values.
uint32_t BitsOfPiece(uint8_t flags, uint32_t usual) {
  if (usual == 0) return 0;
  if ((flags & kExact) != 0) return 32;
  return (flags & kReset) != 0 ? std::max(usual, kResetBitsMin) : usual;
}

}  // namespace

Updater::Updater(GlobalModel* model, Access access)
    : model_(*model),
      access_(std::move(access)),
      segments_(layout_.count()),
      decays_(layout_.pieces) {}

// Forgets the segment's local training, because x has just become g there.
void Updater::ResetSegment(uint32_t segment) {
  segments_[segment] = {trained_, model_.VersionOf(segment).training};
  distances_.Set(segment, 0);
  loads_.Clear(segment);
}

// Starts all bookkeeping afresh, because x and g are equal or about to be.
void Updater::Restart(const Weights& weights, uint64_t step) {
  for (uint32_t k = 0; k < layout_.count(); ++k) ResetSegment(k);
  sync_monitor_.Restart();
  for (const Segment& segment : layout_.segments) {
    for (const Piece& piece : segment.pieces)
      decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
  }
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
  return {trained_.steps - before.steps, trained_.rates - before.rates};
}

// Counts a training step, and lets the Schedule choose what to send after it.
void Updater::BeginStep(const StepInputs& inputs, Protocol& protocol) {
  ++trained_.steps;
  if (std::isfinite(inputs.learning_rate)) trained_.rates += std::abs(inputs.learning_rate);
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
  for (SegmentState& state : segments_) state.has_contributed = false;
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
    if (state.has_reset && protocol.updates().Find(segment) != nullptr) return false;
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
    passes->Apply(segment, change, monitor_,
                  [this](const Piece& piece) { return loads_.Holds(piece); });
    return true;
  });
}

// Returns the segments that must send an update now. In training the Schedule decides. In a
// consensus, every segment sends once, a window of them at a time.
std::vector<uint32_t> Updater::TakeDue(Protocol& protocol) {
  const Context& context = protocol.context();
  // may_update() is false while the replica joins, or has run ahead of replicas that wait.
  if (!in_consensus_)
    return context.may_update() ? schedule_.TakeDue(protocol) : std::vector<uint32_t>();
  ConsensusExchange& consensus = protocol.consensus();
  std::vector<uint32_t> due;
  size_t bytes = 0;
  size_t open = 0;
  const size_t bytes_max = std::clamp<size_t>(layout_.parameters / kConsensusWindowParts,
                                              kConsensusWindowBytesMin, kConsensusWindowBytesMax);
  // The window is the first segments that have no result yet.
  for (const uint32_t k : consensus.missing()) {
    if (consensus.state() != ConsensusExchange::State::kOpen) break;
    bytes += layout_.segments[k].CodeBytes(std::max(bits_, 2U));
    ++open;
    const bool are_owners_busy =
        open > kConsensusSegmentsPerOwner * context.membership.peers().size();
    if (are_owners_busy && bytes > bytes_max) break;
    // A segment is not ready while its last update is unanswered, or while g lacks outer steps
    // there.
    if (!protocol.IsReady(k)) continue;
    if (segments_[k].has_contributed) {
      // Its update has been answered, but a later version has overwritten the result.
      consensus.Fail();
    } else {
      segments_[k].has_contributed = true;
      due.push_back(k);
    }
  }
  return due;
}

// Begins an update with the flags that are known before its values have been measured.
Updater::Draft Updater::Begin(uint32_t segment, const Weights& weights) const {
  const SegmentState& state = segments_[segment];
  Draft draft = {segment, {}};
  const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
  for (size_t k = 0; k < pieces.size(); ++k) {
    const Piece& piece = pieces[k];
    // The change comes from a load or a merge, and not from the optimizer.
    const bool is_set = loads_.Holds(piece) || state.has_merge;
    const auto [low, high] = monitor_.BoundsOf(piece.number);
    const bool is_clamped = low != -INFINITY || high != INFINITY;
    uint8_t flags = 0;
    // IsTrained is false for buffers and frozen tensors.
    if (is_set || !IsTrained(piece, weights)) flags |= kPlain | kTrusted;
    if (is_set && !monitor_.is_calibrated()) flags |= kExact;
    // Quantization would take weights that the script clamps beyond their bounds.
    if (in_consensus_ && is_clamped) flags |= kExact;
    if (loads_.IsReset(piece)) flags |= kReset;
    // A rollback needs most replicas. A recent load here counts as a vote for it.
    if (loads_.SupportsReset(piece, model_.RecordOf(segment).pieces[k])) flags |= kLoaded;
    draft.flags.push_back(flags);
  }
  return draft;
}

// Runs the queued passes, and encodes x - g into each draft. That also measures how far each piece
// has moved.
Status Updater::Encode(const Weights& weights, Passes* passes, std::span<Draft> drafts) {
  if (drafts.empty()) return passes->Run();
  passes->RunUnlocked([&] {
    for (Draft& draft : drafts) {
      draft.code = std::make_shared<Code>();
      const uint8_t* flags = draft.flags.data();
      for (const Piece& piece : layout_.segments[draft.segment].pieces) {
        const double decay =
            weights.decay != nullptr ? weights.decay[piece.tensor] - decays_[piece.number] : 0;
        const bool is_plausible = decay > 0 && decay <= kDecayShareMax;
        AddPiece(piece, BitsOfPiece(*flags++, bits_), /*flags=*/0,
                 is_plausible ? static_cast<float>(decay) : 0, draft.code.get());
      }
      passes->Encode(draft.segment, draft.code.get());
    }
  });
  if (Status status = passes->Run(); !status.ok()) return status;
  const update_code::Measure* measure = passes->measures().data();
  for (Draft& draft : drafts) {
    draft.moves.clear();
    for (const Piece& piece : layout_.segments[draft.segment].pieces) {
      draft.moves.push_back({piece.number, piece.size(), TrainingSinceUpdate(draft.segment),
                             *measure++, model_.is_quantized(draft.segment)});
    }
  }
  return {};
}

// Sets a draft's flags by the size of each piece's change:
// - An unusual one gets no momentum, and a large one also gets 32 bits.
// - A far larger one is an anomaly, unless it is intended. If it repeats several times, it is real,
//   and is let through.
// Returns whether the draft must be encoded again with more bits.
bool Updater::Judge(Draft* draft, Anomaly* anomaly) {
  using Magnitude = UpdateMonitor::Magnitude;
  SegmentState& state = segments_[draft->segment];
  bool is_far = false;
  bool needs_bits = false;
  for (size_t k = 0; k < draft->moves.size(); ++k) {
    // `largest` is the bit pattern of the largest magnitude, so NaN and infinity exceed the limit.
    if (draft->moves[k].measure.largest > update_code::kLargest) *anomaly = Anomaly::kNotFinite;
    const Piece& piece = layout_.segments[draft->segment].pieces[k];
    if (piece.is_statistic) continue;
    uint8_t& flags = draft->flags[k];
    const Magnitude magnitude = monitor_.Judge(draft->moves[k]);
    const bool is_unusual = magnitude >= Magnitude::kUnusual;
    const bool is_large = magnitude >= Magnitude::kLarge;
    // Loads are classified from a sample, which may have missed what the script has changed.
    if (loads_.IsLoaded(piece) && is_unusual) flags |= kTrusted;
    if (loads_.IsLoaded(piece) && is_large) flags |= kReset;
    is_far |= magnitude == Magnitude::kFar && (flags & kTrusted) == 0;
    needs_bits |= is_large && (flags & kExact) == 0;
    if (is_unusual) flags |= kPlain;
    if (is_large) flags |= kExact;
  }
  state.jumps_in_a_row = is_far ? state.jumps_in_a_row + 1 : 0;
  if (is_far && state.jumps_in_a_row <= JumpGuard::kRoundsKeptOut && *anomaly == Anomaly::kNone)
    *anomaly = Anomaly::kJumped;
  return needs_bits;
}

// Writes the final flags into a draft, teaches the monitor its size, and hands it to the protocol.
void Updater::Submit(const Draft& draft, const Weights& weights, Protocol& protocol) {
  SegmentState& state = segments_[draft.segment];
  const UpdateMonitor::Span span = TrainingSinceUpdate(draft.segment);
  const uint64_t training = model_.VersionOf(draft.segment).training;
  WEIGHTMESH_INVARIANT(!model_.changes().contains(draft.segment));
  UpdateMessage update = {.segment = draft.segment,
                          .is_merge = state.has_merge,
                          .run_step = protocol.context().trainer.step,
                          .local_steps = static_cast<uint64_t>(span.steps),
                          .began_at = state.began_at,
                          .code = draft.code};
  // The size of this replica's largest normal change, by which the owner clips outliers.
  update.normal_rms = static_cast<float>(monitor_.NormalRms(span));
  if (in_consensus_) {
    update.consensus = protocol.consensus().key();
    update.consensus_members = protocol.consensus().members();
  }
  // The segment's next update begins here.
  state = {.trained = trained_,
           .began_at = training,
           .jumps_in_a_row = state.jumps_in_a_row,
           .has_contributed = state.has_contributed};
  double squared = 0;
  uint8_t* header = draft.code->data();
  for (size_t k = 0; k < draft.moves.size(); ++k) {
    const Piece& piece = layout_.segments[draft.segment].pieces[k];
    const UpdateMonitor::Move& move = draft.moves[k];
    header[offsetof(update_code::Header, flags)] = draft.flags[k];
    header += update_code::PieceBytes(header[0], piece.size());  // [0] holds the bits
    decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
    // With `sets_weights`, the owner waits for the other replicas, which may make the same change.
    if ((draft.flags[k] & (kExact | kReset)) != 0 && !update.is_merge) update.sets_weights = true;
    state.has_reset |= (draft.flags[k] & kReset) != 0;
    // The monitor does not learn from intended changes. But a script may load weights in every
    // step, and such changes must count as normal.
    const bool is_habit =
        loads_.IsLoaded(piece) && !loads_.Holds(piece) && IsTrained(piece, weights);
    if ((draft.flags[k] & kTrusted) != 0 && !is_habit) continue;
    // Until the monitor knows the normal size, the update's own size stands in for it.
    if (!monitor_.is_calibrated()) {
      const float size = std::sqrt(move.measure.squared / static_cast<float>(move.size));
      update.normal_rms = std::max(update.normal_rms, size);
    }
    squared += move.measure.squared;
    monitor_.Learn(move);
  }
  distances_.Set(draft.segment, squared);
  if (state.has_reset) update.began_at = training;  // a reset is relative to the current version
  loads_.Sent(draft.segment);
  protocol.updates().Submit(std::move(update));
}

// The three steps at the top of this file. Before and after them, the SyncMonitor samples x, to see
// whether the script undoes the outer steps.
Status Updater::Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                        const Unlocked& unlocked) {
  Passes passes = PassesOn(weights, unlocked);
  const auto typical = [this](uint32_t segment, const Piece& piece) {
    return monitor_.Typical(piece.number, TrainingSinceUpdate(segment).steps);
  };
  Status status = loads_.Judge(protocol, weights, typical, &passes);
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

// Encodes, checks and submits the updates that are due.
Status Updater::SendDueUpdates(Protocol& protocol, const Weights& weights, Passes* passes,
                               Progress* progress) {
  std::vector<Draft> drafts;
  for (const uint32_t segment : TakeDue(protocol)) {
    protocol.Pin(segment);
    drafts.push_back(Begin(segment, weights));
  }
  Status status = Encode(weights, passes, drafts);
  if (!status.ok() || drafts.empty()) return status;

  Anomaly anomaly = Anomaly::kNone;
  bool encodes_again = false;
  for (Draft& draft : drafts) encodes_again |= Judge(&draft, &anomaly);
  // A bad batch spoils all weights, so g replaces all of x. The drafts are then encoded again.
  if (anomaly != Anomaly::kNone) {
    progress->anomaly = anomaly;
    // x no longer contains the unanswered updates, so they must not be subtracted from it later.
    protocol.updates().Detach();
    sync_monitor_.Restart();
    status = passes->ReplaceAll(model_.values(), [&](uint32_t segment) {
      if (protocol.consensus().HasResult(segment)) return false;
      model_.changes().erase(segment);
      loads_.Clear(segment);
      segments_[segment].has_merge = false;
      return true;
    });
    for (Draft& draft : drafts) std::ranges::fill(draft.flags, kPlain);
  }
  if (status.ok() && (encodes_again || anomaly != Anomaly::kNone))
    status = Encode(weights, passes, drafts);
  if (!status.ok()) return status;
  for (const Draft& draft : drafts) {
    Submit(draft, weights, protocol);
    progress->parameters += layout_.segments[draft.segment].size;
  }
  progress->has_news = true;
  monitor_.Sum();  // updates its limits with what it has just learned
  return {};
}

}  // namespace weightmesh::client::global
