// The decisions and the bookkeeping that the CPU and the GPU share when they sync one *fragment* of
// the model. Their passes over the weights fill this class's tables. Before the fragment is
// published, this file chooses each range's quantization from the measured values. After the peers'
// fragments have been averaged in, it sums up the results, and learns how far away the peers are.
//
// Terms:
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - The *wire* is the number format on the network. The *modulo* wires (mod8, mod4) send only the
//   low bits of each quantized weight, and the receiver takes the high bits from its own. That
//   works only if the two are within a distance called the *reach*.
// - A *stretch* is the part of one tensor in one segment. A modulo wire chooses its reach for each
//   stretch.
// - A replica on a slow link takes part in only 1 of 2^h rounds, and h is its number of *halvings*.
//   One with many halvings is *distant*.
//
// A round is: Begin, a pass that fills `measures_`, SumMeasures, ChooseHeaders for each block, and
// a pass that encodes. Later a pass fills `blocks_bad_` and `comparisons_`, and End follows.
// - `measures_` has, by piece, the largest magnitude, the extremes, and the distance from the outer
//   optimizer's buffer. `own_ranges_` has, by range, this replica's header.
// - `comparisons_` and `blocks_bad_` have an entry for each peer and each range or block. A
//   comparison's verdict is kMixed if the peer's values were used, and kOutOfReach if they could
//   not be decoded.
// - `stretches_` estimates the reach of every stretch of the model, and lasts across rounds.
// - `reader_halvings_` has, by segment, the most halvings among its receivers in the next round.
#include "client/src/weights/stream_ledger.h"

#include <algorithm>
#include <bit>

namespace weightmesh::client {
namespace {

// Magnitudes are kept as the bits of the float, which sort alike, and put NaN above infinity.
bool IsFinite(const PieceMeasure& measure) { return measure.largest < kOrderedInfinity; }

// The number with these bits, but at most the largest finite one.
float FiniteMagnitude(int32_t bits) {
  return std::bit_cast<float>(std::min(bits, kOrderedInfinity - 1));
}

}  // namespace

StreamLedger::StreamLedger(const FragmentedModel* model)
    : model_(model),
      plans_(PlanFragments(*model)),
      stretches_(plans_.back().end_stretch),
      tensors_(model->tensor_parameters.size()),
      blocks_bad_(plans_.back().blocks.size() * model->arena.peers),
      is_finite_(model->arena.segments.size()),
      reader_halvings_(is_finite_.size()) {
  size_t pieces = 0;
  size_t ranges = 0;
  for (const FragmentPlan& plan : plans_) {
    pieces = std::max(pieces, plan.pieces.size());
    ranges = std::max(ranges, plan.ranges.size());
  }
  measures_.resize(pieces);
  own_ranges_.resize(ranges);
  comparisons_.resize(ranges * model->arena.peers);
}

// The weights have been replaced, so the distances that earlier rounds have seen no longer hold.
void StreamLedger::Forget() { std::fill(stretches_.begin(), stretches_.end(), StretchReach()); }

// Combines the pieces' measures into how far the fragment, each tensor and each stretch have moved
// from the outer optimizer's buffer. It also notes which segments are not finite.
Move StreamLedger::SumMeasures() {
  const FragmentPlan& fragment = plan();
  for (uint32_t k = fragment.first_stretch; k < fragment.end_stretch; ++k)
    stretches_[k].BeginRound();
  std::fill(is_finite_.begin(), is_finite_.end(), true);
  std::fill(tensors_.begin(), tensors_.end(), TensorMeasure());
  Move move;
  move.tensors = tensors_;  // a view, so it shows what the loop writes
  for (size_t k = 0; k < fragment.pieces.size(); ++k) {
    const StreamPiece& piece = fragment.pieces[k];
    const PieceMeasure& measure = measures_[k];
    if (!IsFinite(measure)) {
      move.is_finite = false;
      is_finite_[fragment.blocks[piece.block].segment] = false;
      continue;
    }
    stretches_[piece.stretch].AddMove(FiniteMagnitude(measure.move));
    // A *statistic* is a buffer such as a running mean, which no optimizer moves.
    if (piece.is_statistic == 0) move.squared += measure.squared;
    TensorMeasure& tensor = tensors_[piece.tensor];
    tensor.low = std::min(tensor.low, FromOrderedBits(measure.extent.low));
    tensor.high = std::max(tensor.high, FromOrderedBits(measure.extent.high));
    tensor.move = std::max(tensor.move, FiniteMagnitude(measure.move));
  }
  return move;
}

// Chooses one range's quantization. int8 spans the range's extremes. A modulo wire takes the
// largest step size (*unit*) that any of its stretches needs for its reach.
OwnRange StreamLedger::ChooseHeader(const StreamRange& range) const {
  int32_t largest = 0;
  float wanted_unit = 0;
  // The slowest receiver syncs once in so many rounds. It drifts further, and needs a wider reach.
  const uint32_t period = 1U << reader_halvings_[plan().blocks[range.block].segment];
  Int8Extent extent = Int8ExtentOfNone();
  for (uint32_t k = range.first_piece; k < range.first_piece + range.pieces; ++k) {
    largest = std::max(largest, measures_[k].largest);
    extent.low = std::min(extent.low, measures_[k].extent.low);
    extent.high = std::max(extent.high, measures_[k].extent.high);
    wanted_unit = std::max(
        wanted_unit, stretches_[plan().pieces[k].stretch].Unit(WireBits(model_->wire), period));
  }
  OwnRange own = {.header = {}, .is_finite = largest < kOrderedInfinity ? 1u : 0u};
  if (model_->wire == WireFormat::kInt8) {
    own.header = std::bit_cast<RangeHeader>(MakeInt8Range(extent));
  } else if (IsModulo(model_->wire) && own.is_finite != 0) {
    // The header packs the unit with the high bits of the range's first weight. From those, a peer
    // that is out of reach still learns how far away it is.
    own.header.scale = ModuloScale(ModuloUnit(wanted_unit, FiniteMagnitude(largest)),
                                   measures_[range.first_piece].first);
  }
  return own;
}

void StreamLedger::ChooseHeaders(const Block& block) {
  for (uint32_t k = block.first_range; k < block.first_range + block.ranges; ++k) {
    own_ranges_[k] = ChooseHeader(plan().ranges[k]);
  }
}

// The word that is stored with a segment, by which a peer recognizes its sender and round. It also
// tells the peer not to use a segment that is not finite.
uint64_t StreamLedger::SealWord(const SealKey& key) const {
  return MakeSealWord(key, is_finite_[key.segment] ? 0 : kSealNonFinite);
}

// The factors of the averaging. `alpha` is the weight of one peer, and `per_pull` multiplies the
// differences from the peers. A modulo wire computes half of each difference, to avoid overflow, so
// its factor is doubled.
StepFactors StreamLedger::Factors(float alpha) const {
  return {.alpha = alpha,
          .per_pull = IsModulo(model_->wire) ? 2 * alpha : alpha,
          .limit = kLargestFp32};
}

// Whether a peer that sends or receives the segment in this round is distant.
bool StreamLedger::HasDistantPartner(std::span<const Delivery> deliveries, size_t segment) const {
  for (size_t row = segment; row < deliveries.size(); row += model_->arena.segments.size()) {
    if (deliveries[row].halvings.source >= distant_halvings_) return true;
  }
  return reader_halvings_[segment] >= distant_halvings_;
}

// Adds one intact block of the `nth` peer to the round's statistics, and to its stretches' reach.
void StreamLedger::CountBlock(const Block& block, size_t nth, const Delivery& delivery,
                              SegmentMix* result, ReachCount* reach) {
  reach->parameters += block.parameters;
  for (uint32_t k = block.first_range; k < block.first_range + block.ranges; ++k) {
    const StreamRange& range = plan().ranges[k];
    const RangeComparison& comparison = comparisons_[size_t{k} * model_->arena.peers + nth];
    if (comparison.verdict == RangeVerdict::kMixed) {
      result->difference_squared += comparison.squared;
    } else if (comparison.verdict == RangeVerdict::kOutOfReach) {
      reach->out_of_reach += range.parameters;
    }
    if (!IsModulo(model_->wire)) continue;
    for (const StreamPiece& piece : plan().PiecesOf(range)) {
      stretches_[piece.stretch].AddComparison(comparison, WireBits(model_->wire),
                                              measures_[range.first_piece].first, delivery);
    }
  }
}

// Sums up the round. `deliveries` has the peers' data, with a null `snapshot` where none has come,
// and `results` gets the outcomes. Both have a row for each peer and segment. `reach` gets the
// number of values that have arrived, and of those that were out of reach.
void StreamLedger::End(std::span<const Delivery> deliveries, std::span<SegmentMix> results,
                       ReachCount* reach) {
  const FragmentPlan& fragment = plan();
  const size_t segments = model_->arena.segments.size();
  *reach = {};
  for (size_t nth = 0; nth < deliveries.size() / segments; ++nth) {
    for (size_t k = 0; k < fragment.blocks.size(); ++k) {
      const size_t row = nth * segments + fragment.blocks[k].segment;
      if (deliveries[row].snapshot == nullptr || results[row].outcome != Outcome::kArrived)
        continue;
      if (blocks_bad_[k * model_->arena.peers + nth] != 0) {
        ++results[row].blocks_bad;
      } else {
        CountBlock(fragment.blocks[k], nth, deliveries[row], &results[row], reach);
      }
    }
  }
  // Notes each segment's slowest receiver in the next round, and marks damaged segments.
  std::ranges::fill(reader_halvings_, 0);
  for (size_t row = 0; row < deliveries.size(); ++row) {
    uint8_t& halvings = reader_halvings_[row % segments];
    // The maximum over the segment's rows, up to kHalvingsMax.
    halvings = std::clamp<uint8_t>(deliveries[row].halvings.next_reader, halvings, kHalvingsMax);
    if (deliveries[row].snapshot == nullptr || results[row].blocks_bad == 0) continue;
    results[row].outcome = Outcome::kCorrupt;
  }
  for (uint32_t k = fragment.first_stretch; k < fragment.end_stretch; ++k) stretches_[k].EndRound();
}

}  // namespace weightmesh::client
