// Quantizes this replica's *update* of a segment (slice) of the model: its weights minus the shared
// model. Each *piece* (a tile of one tensor) gets flags for the segment's *owner*, which averages
// it:
//
//   kPlain    no momentum        kReset   the script has rolled the weights back
//   kTrusted  no clipping        kLoaded  a vote for other replicas' rollbacks
//   kExact    32 bits
//
// `monitor_` knows the normal size of updates, once it is calibrated. `loads_` knows the weights
// that the script has loaded since the last update: IsLoaded is true for any load, IsReset for a
// rollback, and Holds if the piece is shielded from outer steps meanwhile.
#include "client/src/sync/global/updater/update_encoder.h"

#include <algorithm>
#include <cmath>
#include <cstddef>

namespace weightmesh::client::global {
namespace {

// Each piece reports its weight decay, which the owner keeps out of the momentum. No real decay
// removes more than this share of a weight between two updates, so a larger value is ignored.
constexpr double kDecayShareMax = 0.5;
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

void UpdateEncoder::Restart(const Weights& weights) {
  for (const Segment& segment : layout_.segments) {
    for (const Piece& piece : segment.pieces)
      decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
  }
}

// Begins an update with the flags that are known before its values have been measured.
UpdateEncoder::Draft UpdateEncoder::Begin(uint32_t segment, const UpdateMonitor::Span& training,
                                          Occasion occasion, const Weights& weights) const {
  Draft draft = {segment, training};
  const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
  for (size_t k = 0; k < pieces.size(); ++k) {
    const Piece& piece = pieces[k];
    // The change comes from a load or a healed network partition, and not from the optimizer.
    const bool is_load_or_merge = loads_.Holds(piece) || occasion.is_merge;
    const auto [low, high] = monitor_.BoundsOf(piece.number);
    const bool is_clamped = low != -INFINITY || high != INFINITY;
    uint8_t flags = 0;
    // IsTrained is false for buffers and frozen tensors.
    if (is_load_or_merge || !IsTrained(piece, weights)) flags |= kPlain | kTrusted;
    if (is_load_or_merge && !monitor_.is_calibrated()) flags |= kExact;
    // Quantization would take weights that the script clamps beyond their bounds.
    if (occasion.is_consensus && is_clamped) flags |= kExact;
    if (loads_.IsReset(piece)) flags |= kReset;
    // A rollback needs most replicas. A recent load here counts as a vote for it.
    if (loads_.SupportsReset(piece, model_.RecordOf(segment).pieces[k])) flags |= kLoaded;
    draft.flags.push_back(flags);
  }
  return draft;
}

// Runs the queued passes, and quantizes each draft. That also measures how far its pieces have
// moved.
Status UpdateEncoder::Encode(const Weights& weights, uint32_t bits, Passes* passes,
                             std::span<Draft> drafts) const {
  if (drafts.empty()) return passes->Run();
  passes->RunUnlocked([&] {
    for (Draft& draft : drafts) {
      draft.code = std::make_shared<Code>();
      const uint8_t* flags = draft.flags.data();
      for (const Piece& piece : layout_.segments[draft.segment].pieces) {
        const double new_decay =
            weights.decay != nullptr ? weights.decay[piece.tensor] - decays_[piece.number] : 0;
        const bool is_plausible = new_decay > 0 && new_decay <= kDecayShareMax;
        AddPiece(piece, BitsOfPiece(*flags++, bits), /*flags=*/0,
                 is_plausible ? static_cast<float>(new_decay) : 0, draft.code.get());
      }
      passes->Encode(draft.segment, draft.code.get());
    }
  });
  if (Status status = passes->Run(); !status.ok()) return status;
  const update_code::Measure* measure = passes->measures().data();
  for (Draft& draft : drafts) {
    draft.moves.clear();
    for (const Piece& piece : layout_.segments[draft.segment].pieces) {
      draft.moves.push_back({piece.number, piece.size(), draft.training, *measure++,
                             model_.is_quantized(draft.segment)});
    }
  }
  return {};
}

// Sets the flags that depend on the size of each piece's change. An unusual one gets no momentum,
// and a large one also gets 32 bits.
UpdateEncoder::Verdict UpdateEncoder::Classify(Draft* draft) const {
  using Magnitude = UpdateMonitor::Magnitude;
  Verdict verdict;
  for (size_t k = 0; k < draft->moves.size(); ++k) {
    // `largest` is the bit pattern of the largest magnitude, so NaN and infinity exceed the limit.
    if (draft->moves[k].measure.largest > update_code::kLargest) verdict.is_finite = false;
    const Piece& piece = layout_.segments[draft->segment].pieces[k];
    if (piece.is_statistic) continue;  // such as BatchNorm's running mean
    uint8_t& flags = draft->flags[k];
    const Magnitude magnitude = monitor_.Judge(draft->moves[k]);
    const bool is_unusual = magnitude >= Magnitude::kUnusual;
    const bool is_large = magnitude >= Magnitude::kLarge;
    // Loads are classified from a sample, which may have missed what the script has changed.
    if (loads_.IsLoaded(piece) && is_unusual) flags |= kTrusted;
    if (loads_.IsLoaded(piece) && is_large) flags |= kReset;
    verdict.has_jumped |= magnitude == Magnitude::kFar && (flags & kTrusted) == 0;
    verdict.needs_more_bits |= is_large && (flags & kExact) == 0;
    if (is_unusual) flags |= kPlain;
    if (is_large) flags |= kExact;
  }
  return verdict;
}

// Writes the final flags into the draft's code, and teaches the monitor the size of its changes.
UpdateEncoder::Summary UpdateEncoder::Finish(const Draft& draft, const Weights& weights) {
  Summary summary = {.normal_rms = static_cast<float>(monitor_.NormalRms(draft.training))};
  uint8_t* header = draft.code->data();
  for (size_t k = 0; k < draft.moves.size(); ++k) {
    const Piece& piece = layout_.segments[draft.segment].pieces[k];
    const UpdateMonitor::Move& move = draft.moves[k];
    header[offsetof(update_code::Header, flags)] = draft.flags[k];
    header += update_code::PieceBytes(header[0], piece.size());  // [0] holds the bits
    decays_[piece.number] = weights.decay != nullptr ? weights.decay[piece.tensor] : 0;
    summary.flags |= draft.flags[k];
    // The monitor does not learn from intended changes. But a script may load weights in every
    // step, and such changes must count as normal.
    const bool is_routine_load =
        loads_.IsLoaded(piece) && !loads_.Holds(piece) && IsTrained(piece, weights);
    if ((draft.flags[k] & kTrusted) != 0 && !is_routine_load) continue;
    // Until the monitor knows the normal size, the update's own size stands in for it.
    if (!monitor_.is_calibrated()) {
      const float size = std::sqrt(move.measure.squared / static_cast<float>(move.size));
      summary.normal_rms = std::max(summary.normal_rms, size);
    }
    summary.squares += move.measure.squared;
    monitor_.Learn(move);
  }
  return summary;
}

}  // namespace weightmesh::client::global
