// The device-independent decisions when a fragment of the model is published and applied
// (stream_ledger.h): the quantization header of each range from its measured values, the mixing
// factors of the peers that have arrived, and the statistics of the round.
#include "client/src/weights/stream_ledger.h"

#include <algorithm>
#include <bit>

namespace weightmesh::client {
namespace {

bool IsFinite(const PieceMeasure& measure) { return measure.largest < kOrderedInfinity; }

// The number with these MagnitudeBits, but at most the largest finite one.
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

void StreamLedger::Forget() { std::fill(stretches_.begin(), stretches_.end(), StretchReach()); }

Move StreamLedger::SumMeasures() {
  const FragmentPlan& now = plan();
  for (uint32_t k = now.first_stretch; k < now.end_stretch; ++k) stretches_[k].BeginRound();
  std::fill(is_finite_.begin(), is_finite_.end(), true);
  std::fill(tensors_.begin(), tensors_.end(), TensorMeasure());
  Move move;
  move.tensors = tensors_;
  for (size_t k = 0; k < now.pieces.size(); ++k) {
    const StreamPiece& piece = now.pieces[k];
    const PieceMeasure& measure = measures_[k];
    if (!IsFinite(measure)) {
      move.is_finite = false;
      is_finite_[now.blocks[piece.block].segment] = false;
      continue;
    }
    stretches_[piece.stretch].AddMove(FiniteMagnitude(measure.move));
    if (piece.is_statistic == 0) move.squared += measure.squared;
    TensorMeasure& tensor = tensors_[piece.tensor];
    tensor.low = std::min(tensor.low, FromOrderedBits(measure.extent.low));
    tensor.high = std::max(tensor.high, FromOrderedBits(measure.extent.high));
    tensor.move = std::max(tensor.move, FiniteMagnitude(measure.move));
  }
  return move;
}

OwnRange StreamLedger::ChooseHeader(const StreamRange& range) const {
  int32_t largest = 0;
  float wanted = 0;
  const uint32_t period = 1U << reader_halvings_[plan().blocks[range.block].segment];
  Int8Extent extent = Int8ExtentOfNone();
  for (uint32_t k = range.first_piece; k < range.first_piece + range.pieces; ++k) {
    largest = std::max(largest, measures_[k].largest);
    extent.low = std::min(extent.low, measures_[k].extent.low);
    extent.high = std::max(extent.high, measures_[k].extent.high);
    wanted =
        std::max(wanted, stretches_[plan().pieces[k].stretch].Unit(WireBits(model_->wire), period));
  }
  OwnRange own = {{0, 0}, largest < kOrderedInfinity ? 1u : 0u};
  if (model_->wire == WireFormat::kInt8) {
    own.header = std::bit_cast<RangeHeader>(MakeInt8Range(extent));
  } else if (IsModulo(model_->wire) && own.is_finite != 0) {
    own.header.scale = ModuloScale(ModuloUnit(wanted, FiniteMagnitude(largest)),
                                   measures_[range.first_piece].first);
  }
  return own;
}

void StreamLedger::ChooseHeaders(const Block& block) {
  for (uint32_t k = block.first_range; k < block.first_range + block.ranges; ++k) {
    own_ranges_[k] = ChooseHeader(plan().ranges[k]);
  }
}

uint64_t StreamLedger::SealWord(const SealKey& key) const {
  return MakeSealWord(key, is_finite_[key.segment] ? 0 : kSealNonFinite);
}

StepFactors StreamLedger::Factors(float alpha) const {
  return {alpha, IsModulo(model_->wire) ? 2 * alpha : alpha, kLargestFp32};
}

bool StreamLedger::HasDistantPartner(std::span<const Delivery> deliveries, size_t segment) const {
  for (size_t row = segment; row < deliveries.size(); row += model_->arena.segments.size()) {
    if (deliveries[row].halvings.source >= distant_halvings_) return true;
  }
  return reader_halvings_[segment] >= distant_halvings_;
}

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

void StreamLedger::End(std::span<const Delivery> deliveries, std::span<SegmentMix> results,
                       ReachCount* reach) {
  const FragmentPlan& now = plan();
  const size_t segments = model_->arena.segments.size();
  *reach = {};
  for (size_t nth = 0; nth < deliveries.size() / segments; ++nth) {
    for (size_t k = 0; k < now.blocks.size(); ++k) {
      const size_t row = nth * segments + now.blocks[k].segment;
      if (deliveries[row].snapshot == nullptr || results[row].outcome != Outcome::kArrived)
        continue;
      if (blocks_bad_[k * model_->arena.peers + nth] != 0) {
        ++results[row].blocks_bad;
      } else {
        CountBlock(now.blocks[k], nth, deliveries[row], &results[row], reach);
      }
    }
  }
  std::ranges::fill(reader_halvings_, 0);
  for (size_t row = 0; row < deliveries.size(); ++row) {
    uint8_t& halvings = reader_halvings_[row % segments];
    halvings = std::clamp<uint8_t>(deliveries[row].halvings.next_reader, halvings, kHalvingsMax);
    if (deliveries[row].snapshot == nullptr || results[row].blocks_bad == 0) continue;
    results[row].outcome = Outcome::kCorrupt;
  }
  for (uint32_t k = now.first_stretch; k < now.end_stretch; ++k) stretches_[k].EndRound();
}

}  // namespace weightmesh::client
