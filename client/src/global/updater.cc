// From x to updates, and from steps to x.
#include "client/src/global/updater.h"

#include <numeric>

namespace weightmesh::client::global {
namespace {

// No weight decay takes more from one exchange to the next.
constexpr double kDecayShareMax = 0.5;
// The open exchanges of a consensus. More would only take memory.
constexpr size_t kMeetingWindowBytes = 4 << 20;
constexpr size_t kMeetingWindowOfOwner = 4;

}  // namespace

Updater::Updater(GlobalModel* model, Access access)
    : model_(*model),
      access_(std::move(access)),
      locals_(layout_.count()),
      decays_(layout_.pieces) {}

void Updater::Restart(const Weights& weights, uint64_t step) {
  std::ranges::fill(locals_, Local{taken_});
  for (const Segment& segment : layout_.segments) {
    for (const Piece& piece : segment.pieces)
      decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
  }
  model_.changes().clear();
  access_.coder->Invalidate(model_.values());
  schedule_.Restart(step);
}

Status Updater::Found(const Weights& weights, uint64_t step) {
  Restart(weights, step);
  Status status = PassesOn(weights).ReadAll(model_.values());
  model_.Found(step);
  return status;
}

Status Updater::TakeGlobal(const Weights& weights, uint64_t step) {
  Restart(weights, step);
  return PassesOn(weights).ReplaceAll(model_.values());
}

void Updater::NoteSet() {
  for (Local& local : locals_) local.is_set = true;
}

bool Updater::HasUnsentSet() const {
  return std::ranges::any_of(locals_,
                             [](const Local& local) { return local.is_set || local.has_merge; });
}

void Updater::BeginStep(const StepTerms& terms, Protocol& protocol) {
  ++taken_;
  schedule_.BeginStep(terms, &protocol.context());
  bits_ = schedule_.bits();
}

void Updater::BeginMeeting(uint64_t key, uint32_t members, bool is_outdated, Protocol& protocol) {
  bits_ = is_outdated ? 0 : watch_.knows() ? schedule_.BitsOfMeeting(protocol.context()) : 32;
  is_meeting_ = true;
  for (Local& local : locals_) local.has_met = false;
  protocol.BeginMeeting(key, members);
}

void Updater::EndMeeting(Protocol& protocol) {
  is_meeting_ = false;
  protocol.EndMeeting();
  schedule_.Restart(UINT64_MAX);
}

double Updater::Distance() const {
  return std::accumulate(locals_.begin(), locals_.end(), 0.0,
                         [](double sum, const Local& local) { return sum + local.squared; });
}

// After its result, a segment of x must stay as it is until the meeting has ended.
void Updater::TakeChanges(Protocol& protocol, Passes* passes) {
  for (const auto& [segment, values] : std::exchange(protocol.meeting().results(), {})) {
    passes->Replace(segment, values);
    locals_[segment] = {taken_};
  }
  std::erase_if(model_.changes(), [&](const auto& entry) {
    const auto& [segment, change] = entry;
    if (protocol.meeting().HasResult(segment)) return false;
    locals_[segment].has_merge |= change.has_merge;
    locals_[segment].is_set ? access_.coder->Invalidate(model_.ValuesOf(segment))
                            : passes->Apply(segment, change, watch_);
    return true;
  });
}

std::vector<uint32_t> Updater::TakeDue(Protocol& protocol) {
  const Context& context = protocol.context();
  if (!is_meeting_)
    return context.may_update() ? schedule_.TakeDue(protocol) : std::vector<uint32_t>();
  Meeting& meeting = protocol.meeting();
  std::vector<uint32_t> due;
  size_t bytes = 0;
  size_t open = 0;
  for (uint32_t k = 0; k < layout_.count() && meeting.state() == Meeting::State::kOpen; ++k) {
    if (meeting.HasResult(k)) continue;
    bytes += layout_.segments[k].CodeBytes(std::max(bits_, 2U));
    if (++open > kMeetingWindowOfOwner * context.roster.peers().size() &&
        bytes > kMeetingWindowBytes)
      break;
    if (!protocol.IsReady(k)) continue;
    // A copy of a later version has taken the place of the result.
    std::exchange(locals_[k].has_met, true) ? meeting.Fail() : due.push_back(k);
  }
  return due;
}

Updater::Draft Updater::Begin(uint32_t segment, const Weights& weights) const {
  const Local& local = locals_[segment];
  Draft draft = {segment, {}};
  for (const Piece& piece : layout_.segments[segment].pieces) {
    const bool is_untrained = weights.untrained != nullptr && weights.untrained[piece.tensor] != 0;
    const bool is_set = local.is_set || local.has_merge;
    const auto [low, high] = watch_.BoundsOf(piece.number);
    // The rounding of a consensus would take weights beyond their clamp.
    const bool is_exact =
        (is_set && !watch_.knows()) || (is_meeting_ && (low != -INFINITY || high != INFINITY));
    draft.flags.push_back((is_set || is_untrained || piece.is_statistic ? kPlain | kTrusted : 0) |
                          (is_exact ? kExact : 0));
  }
  return draft;
}

Status Updater::Encode(const Weights& weights, Passes* passes, std::span<Draft> drafts) {
  for (Draft& draft : drafts) {
    draft.code = std::make_shared<Code>();
    const uint8_t* flags = draft.flags.data();
    for (const Piece& piece : layout_.segments[draft.segment].pieces) {
      const double decay =
          weights.decay != nullptr ? weights.decay[piece.tensor] - decays_[piece.number] : 0;
      AddPiece(piece, (*flags++ & kExact) != 0 && bits_ != 0 ? 32 : bits_, 0,
               decay > 0 && decay <= kDecayShareMax ? static_cast<float>(decay) : 0,
               draft.code.get());
    }
    passes->Encode(draft.segment, draft.code.get());
  }
  if (Status status = passes->Run(); !status.ok()) return status;
  const update_code::Measure* measure = passes->measures().data();
  for (Draft& draft : drafts) {
    draft.moves.clear();
    const auto steps = static_cast<double>(taken_ - locals_[draft.segment].taken);
    for (const Piece& piece : layout_.segments[draft.segment].pieces) {
      draft.moves.push_back({piece.number, piece.size(), steps, *measure++});
    }
  }
  return {};
}

// A move that comes again and again is real, and passes then.
bool Updater::Judge(Draft* draft, Anomaly* anomaly) {
  using Verdict = MoveWatch::Verdict;
  Local& local = locals_[draft->segment];
  bool is_far = false;
  bool needs_bits = false;
  for (size_t k = 0; k < draft->moves.size(); ++k) {
    if (draft->moves[k].measure.largest > update_code::kLargest) *anomaly = Anomaly::kNotFinite;
    if (layout_.segments[draft->segment].pieces[k].is_statistic) continue;
    uint8_t& flags = draft->flags[k];
    const Verdict verdict = watch_.Judge(draft->moves[k]);
    is_far |= verdict == Verdict::kFar && (flags & kTrusted) == 0;
    needs_bits |= verdict >= Verdict::kLarge && (flags & kExact) == 0;
    flags |=
        (verdict >= Verdict::kUnusual ? kPlain : 0) | (verdict >= Verdict::kLarge ? kExact : 0);
  }
  local.far_updates = is_far ? local.far_updates + 1 : 0;
  if (is_far && local.far_updates <= JumpGuard::kRoundsKeptOut && *anomaly == Anomaly::kNone)
    *anomaly = Anomaly::kJumped;
  return needs_bits;
}

void Updater::Submit(const Draft& draft, const Weights& weights, Protocol& protocol) {
  Local& local = locals_[draft.segment];
  Message update = {.segment = draft.segment,
                    .step = protocol.context().tempo.step,
                    .steps = taken_ - local.taken,
                    .code = draft.code};
  update.reach = static_cast<float>(watch_.Reach(static_cast<double>(update.steps)));
  if (is_meeting_)
    update.meeting = protocol.meeting().key(), update.detail = protocol.meeting().members();
  const bool may_meet_others = !local.has_merge;
  local = {.taken = taken_, .far_updates = local.far_updates, .has_met = local.has_met};
  uint8_t* header = draft.code->data();
  for (size_t k = 0; k < draft.moves.size(); ++k) {
    const Piece& piece = layout_.segments[draft.segment].pieces[k];
    const MoveWatch::Move& move = draft.moves[k];
    header[offsetof(update_code::Header, flags)] = draft.flags[k];
    header += update_code::PieceBytes(header[0], piece.size());
    decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
    if ((draft.flags[k] & kExact) != 0 && may_meet_others) update.flags = Message::kIsSet;
    if ((draft.flags[k] & kTrusted) != 0) continue;
    if (!watch_.knows())
      update.reach =
          std::max(update.reach, std::sqrt(move.measure.squared / static_cast<float>(move.size)));
    local.squared += move.measure.squared;
    watch_.Learn(move);
  }
  protocol.updates().Submit(std::move(update));
}

Status Updater::Advance(Protocol& protocol, const Weights& weights, Progress* progress) {
  Passes passes = PassesOn(weights);
  TakeChanges(protocol, &passes);
  std::vector<Draft> drafts;
  for (const uint32_t segment : TakeDue(protocol)) drafts.push_back(Begin(segment, weights));
  Status status = Encode(weights, &passes, drafts);
  if (!status.ok() || drafts.empty()) return status;

  Anomaly anomaly = Anomaly::kNone;
  bool encodes_again = false;
  for (Draft& draft : drafts) encodes_again |= Judge(&draft, &anomaly);
  if (anomaly != Anomaly::kNone) {  // a bad batch spoils all weights
    progress->anomaly = anomaly;
    protocol.updates().Detach();
    for (uint32_t k = 0; status.ok() && k < layout_.count(); ++k) {
      if (protocol.meeting().HasResult(k)) continue;
      locals_[k].is_set = false;
      passes.Replace(k, model_.ValuesOf(k));
      status = passes.Run();
    }
    for (Draft& draft : drafts) std::ranges::fill(draft.flags, kPlain);
  }
  if (status.ok() && (encodes_again || anomaly != Anomaly::kNone))
    status = Encode(weights, &passes, drafts);
  if (!status.ok()) return status;
  for (const Draft& draft : drafts) {
    Submit(draft, weights, protocol);
    progress->parameters += layout_.segments[draft.segment].size;
  }
  watch_.Sum();
  return {};
}

}  // namespace weightmesh::client::global
