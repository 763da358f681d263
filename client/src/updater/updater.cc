// Connects the trainer's weights x with the global model g (updater.h).
//
// Each call of Advance classifies the weights that the script has loaded, applies the outer steps
// that have arrived, and encodes x - g for the segments that are due. An update with NaN or a jump
// is never sent: g replaces x instead.
#include "client/src/updater/updater.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// No real weight decay removes more of a weight between two exchanges, so a larger report is
// ignored.
constexpr double kDecayShareMax = 0.5;
// The open updates of a consensus may take one byte for this many parameters, within the next two
// limits. A smaller window leaves the link idle, and a larger one only takes memory.
constexpr size_t kConsensusWindowParts = 32;
constexpr size_t kConsensusWindowBytesMin = 4 << 20;
constexpr size_t kConsensusWindowBytesMax = 32 << 20;
// Each owner gets at least this many segments at a time, so that none is idle.
constexpr size_t kConsensusWindowOfOwner = 4;
// The least bits for loaded weights. With 2 bits, the quantization error would leave about a third
// of the change that a rollback is meant to discard.
constexpr uint32_t kResetBitsMin = 8;

uint32_t BitsOfPiece(uint8_t flags, uint32_t usual) {
  if (usual == 0) return 0;
  if ((flags & kExact) != 0) return 32;
  return (flags & kReset) != 0 ? std::max(usual, kResetBitsMin) : usual;
}

}  // namespace

Updater::Updater(GlobalModel* model, Access access)
    : model_(*model),
      access_(std::move(access)),
      locals_(layout_.count()),
      decays_(layout_.pieces) {}

void Updater::Refresh(uint32_t segment) {
  locals_[segment] = {taken_, model_.VersionOf(segment).training};
  distances_.Set(segment, 0);
  loads_.Clear(segment);
}

void Updater::Restart(const Weights& weights, uint64_t step) {
  for (uint32_t k = 0; k < layout_.count(); ++k) Refresh(k);
  sync_monitor_.Restart();
  for (const Segment& segment : layout_.segments) {
    for (const Piece& piece : segment.pieces)
      decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
  }
  model_.BeginFollowing();
  access_.coder->Invalidate(model_.values());
  schedule_.Restart(step);
}

Status Updater::Found(const Weights& weights, uint64_t step) {
  Status status = PassesOn(weights).ReadAll(model_.values());
  model_.Found(step);
  Restart(weights, step);
  return status;
}

Status Updater::TakeGlobal(const Weights& weights, uint64_t step, const Unlocked& unlocked) {
  Restart(weights, step);
  return PassesOn(weights, unlocked).ReplaceAll(model_.values(), [this](uint32_t segment) {
    model_.changes().erase(segment);
    return true;
  });
}

bool Updater::HasUnsentSet() const {
  return loads_.MayHoldReset() || std::ranges::any_of(locals_, &Local::has_merge);
}

UpdateMonitor::Span Updater::SpanOf(uint32_t segment) const {
  const UpdateMonitor::Span& before = locals_[segment].taken;
  return {taken_.steps - before.steps, taken_.rates - before.rates};
}

void Updater::BeginStep(const StepInputs& inputs, Protocol& protocol) {
  ++taken_.steps;
  if (std::isfinite(inputs.learning_rate)) taken_.rates += std::abs(inputs.learning_rate);
  schedule_.BeginStep(inputs, &protocol.context());
  bits_ = schedule_.bits();
  sync_monitor_.BeginStep(protocol.context(), schedule_.interval());
}

void Updater::BeginConsensus(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol) {
  bits_ = is_outdated                ? 0
          : monitor_.is_calibrated() ? schedule_.BitsOfConsensus(protocol.context())
                                     : 32;
  in_consensus_ = true;
  sync_monitor_.Restart();
  for (Local& local : locals_) local.has_contributed = false;
  protocol.BeginConsensus(key, members);
}

void Updater::EndConsensus(Protocol& protocol) {
  in_consensus_ = false;
  protocol.EndConsensus();
  schedule_.Restart(UINT64_MAX);
}

// Queues the pending changes of x in `passes`. A segment that has its consensus result must stay as
// it is until the consensus has ended.
void Updater::TakeChanges(Protocol& protocol, Passes* passes, Progress* progress) {
  for (const auto& [segment, values] : std::exchange(protocol.consensus().results(), {})) {
    passes->Replace(segment, values);
    Refresh(segment);
  }
  std::erase_if(model_.changes(), [&](const auto& entry) {
    const auto& [segment, change] = entry;
    if (protocol.consensus().HasResult(segment)) return false;
    Local& local = locals_[segment];
    // Steps that precede the step of a reset hold discarded training, which that step takes back.
    // So they are applied only together with it.
    if (local.has_reset && protocol.updates().Find(segment) != nullptr) return false;
    local.has_merge |= change.has_merge;
    // The training since a replica's own reset is not outdated by it.
    if (std::exchange(local.has_reset, false)) local.since = model_.VersionOf(segment).training;
    protocol.Pin(segment);
    progress->parameters += layout_.segments[segment].size;
    loads_.KeepOutSpikes(segment, change, model_.RecordOf(segment));
    passes->Apply(segment, change, monitor_,
                  [this](const Piece& piece) { return loads_.Holds(piece); });
    return true;
  });
}

std::vector<uint32_t> Updater::TakeDue(Protocol& protocol) {
  const Context& context = protocol.context();
  if (!in_consensus_)
    return context.may_update() ? schedule_.TakeDue(protocol) : std::vector<uint32_t>();
  ConsensusExchange& consensus = protocol.consensus();
  std::vector<uint32_t> due;
  size_t bytes = 0;
  size_t open = 0;
  const size_t bytes_max = std::clamp<size_t>(layout_.parameters / kConsensusWindowParts,
                                              kConsensusWindowBytesMin, kConsensusWindowBytesMax);
  for (const uint32_t k : consensus.missing()) {
    if (consensus.state() != ConsensusExchange::State::kOpen) break;
    bytes += layout_.segments[k].CodeBytes(std::max(bits_, 2U));
    if (++open > kConsensusWindowOfOwner * context.membership.peers().size() && bytes > bytes_max)
      break;
    if (!protocol.IsReady(k)) continue;
    // A segment that is ready for a second time has lost its result to a copy of a later version.
    std::exchange(locals_[k].has_contributed, true) ? consensus.Fail() : due.push_back(k);
  }
  return due;
}

Updater::Draft Updater::Begin(uint32_t segment, const Weights& weights) const {
  const Local& local = locals_[segment];
  Draft draft = {segment, {}};
  const Record::Piece* recorded = model_.RecordOf(segment).pieces.data();
  for (const Piece& piece : layout_.segments[segment].pieces) {
    const bool is_set = loads_.Holds(piece) || local.has_merge;
    const auto [low, high] = monitor_.BoundsOf(piece.number);
    // Clamped weights are sent exactly, because quantization would take them beyond their bounds.
    const bool is_exact = (is_set && !monitor_.is_calibrated()) ||
                          (in_consensus_ && (low != -INFINITY || high != INFINITY));
    draft.flags.push_back((is_set || !IsTrained(piece, weights) ? kPlain | kTrusted : 0) |
                          (is_exact ? kExact : 0) | (loads_.IsReset(piece) ? kReset : 0) |
                          (loads_.SupportsReset(piece, *recorded++) ? kLoaded : 0));
  }
  return draft;
}

Status Updater::Encode(const Weights& weights, Passes* passes, std::span<Draft> drafts) {
  if (drafts.empty()) return passes->Run();
  passes->RunUnlocked([&] {
    for (Draft& draft : drafts) {
      draft.code = std::make_shared<Code>();
      const uint8_t* flags = draft.flags.data();
      for (const Piece& piece : layout_.segments[draft.segment].pieces) {
        const double decay =
            weights.decay != nullptr ? weights.decay[piece.tensor] - decays_[piece.number] : 0;
        AddPiece(piece, BitsOfPiece(*flags++, bits_), 0,
                 decay > 0 && decay <= kDecayShareMax ? static_cast<float>(decay) : 0,
                 draft.code.get());
      }
      passes->Encode(draft.segment, draft.code.get());
    }
  });
  if (Status status = passes->Run(); !status.ok()) return status;
  const update_code::Measure* measure = passes->measures().data();
  for (Draft& draft : drafts) {
    draft.moves.clear();
    for (const Piece& piece : layout_.segments[draft.segment].pieces) {
      draft.moves.push_back({piece.number, piece.size(), SpanOf(draft.segment), *measure++,
                             model_.is_quantized(draft.segment)});
    }
  }
  return {};
}

// A jump that repeats several times is real, and is then let through.
bool Updater::Judge(Draft* draft, Anomaly* anomaly) {
  using Magnitude = UpdateMonitor::Magnitude;
  Local& local = locals_[draft->segment];
  bool is_far = false;
  bool needs_bits = false;
  for (size_t k = 0; k < draft->moves.size(); ++k) {
    if (draft->moves[k].measure.largest > update_code::kLargest) *anomaly = Anomaly::kNotFinite;
    const Piece& piece = layout_.segments[draft->segment].pieces[k];
    if (piece.is_statistic) continue;
    uint8_t& flags = draft->flags[k];
    const Magnitude magnitude = monitor_.Judge(draft->moves[k]);
    // The sample of a load may have missed what the script has changed.
    if (loads_.IsLoaded(piece) && magnitude >= Magnitude::kUnusual)
      flags |= kTrusted | (magnitude >= Magnitude::kLarge ? kReset : 0);
    is_far |= magnitude == Magnitude::kFar && (flags & kTrusted) == 0;
    needs_bits |= magnitude >= Magnitude::kLarge && (flags & kExact) == 0;
    flags |= (magnitude >= Magnitude::kUnusual ? kPlain : 0) |
             (magnitude >= Magnitude::kLarge ? kExact : 0);
  }
  local.far_updates = is_far ? local.far_updates + 1 : 0;
  if (is_far && local.far_updates <= JumpGuard::kRoundsKeptOut && *anomaly == Anomaly::kNone)
    *anomaly = Anomaly::kJumped;
  return needs_bits;
}

void Updater::Submit(const Draft& draft, const Weights& weights, Protocol& protocol) {
  Local& local = locals_[draft.segment];
  const UpdateMonitor::Span span = SpanOf(draft.segment);
  const uint64_t training = model_.VersionOf(draft.segment).training;
  WEIGHTMESH_INVARIANT(!model_.changes().contains(draft.segment));
  UpdateMessage update = {.segment = draft.segment,
                          .is_merge = local.has_merge,
                          .run_step = protocol.context().trainer.step,
                          .local_steps = static_cast<uint64_t>(span.steps),
                          .began_at = local.since,
                          .code = draft.code};
  update.reach = static_cast<float>(monitor_.Reach(span));
  if (in_consensus_) {
    update.consensus = protocol.consensus().key();
    update.consensus_members = protocol.consensus().members();
  }
  local = {.taken = taken_,
           .since = training,
           .far_updates = local.far_updates,
           .has_contributed = local.has_contributed};
  double squared = 0;
  uint8_t* header = draft.code->data();
  for (size_t k = 0; k < draft.moves.size(); ++k) {
    const Piece& piece = layout_.segments[draft.segment].pieces[k];
    const UpdateMonitor::Move& move = draft.moves[k];
    header[offsetof(update_code::Header, flags)] = draft.flags[k];
    header += update_code::PieceBytes(header[0], piece.size());
    decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
    if ((draft.flags[k] & (kExact | kReset)) != 0 && !update.is_merge) update.sets_weights = true;
    local.has_reset |= (draft.flags[k] & kReset) != 0;
    // A script may load weights in every step. Its changes must then be learned as normal.
    const bool is_habit =
        loads_.IsLoaded(piece) && !loads_.Holds(piece) && IsTrained(piece, weights);
    if ((draft.flags[k] & kTrusted) != 0 && !is_habit) continue;
    if (!monitor_.is_calibrated())
      update.reach =
          std::max(update.reach, std::sqrt(move.measure.squared / static_cast<float>(move.size)));
    squared += move.measure.squared;
    monitor_.Learn(move);
  }
  distances_.Set(draft.segment, squared);
  if (local.has_reset) update.began_at = training;
  loads_.Sent(draft.segment);
  protocol.updates().Submit(std::move(update));
}

Status Updater::Advance(Protocol& protocol, const Weights& weights, Progress* progress,
                        const Unlocked& unlocked) {
  Passes passes = PassesOn(weights, unlocked);
  const auto typical = [this](uint32_t segment, const Piece& piece) {
    return monitor_.Typical(piece.number, SpanOf(segment).steps);
  };
  Status status = loads_.Judge(protocol, weights, typical, &passes);
  if (status.ok() && !in_consensus_)
    status = sync_monitor_.BeforeChanges(model_, weights, loads_, &passes);
  if (!status.ok()) return status;
  TakeChanges(protocol, &passes, progress);
  status = Update(protocol, weights, &passes, progress);
  progress->has_news |= protocol.Unpin();
  if (status.ok()) status = sync_monitor_.AfterChanges(&passes);
  if (const SyncProblem problem = sync_monitor_.TakeProblem(); problem != SyncProblem::kNone)
    progress->problem = problem;
  return status;
}

Status Updater::Update(Protocol& protocol, const Weights& weights, Passes* passes,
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
  if (anomaly != Anomaly::kNone) {  // a bad batch spoils all weights
    progress->anomaly = anomaly;
    protocol.updates().Detach();
    sync_monitor_.Restart();
    status = passes->ReplaceAll(model_.values(), [&](uint32_t segment) {
      if (protocol.consensus().HasResult(segment)) return false;
      model_.changes().erase(segment);
      loads_.Clear(segment);
      locals_[segment].has_merge = false;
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
  monitor_.Sum();
  return {};
}

}  // namespace weightmesh::client::global
