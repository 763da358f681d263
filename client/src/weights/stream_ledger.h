// StreamLedger: the bookkeeping that the CPU and GPU versions of a Streamer (streamer.h) share.
// They make the passes over a fragment's weights and fill this class's tables. It then chooses each
// range's quantization, and counts the results. It runs on the trainer's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "client/src/weights/fragment_plan.h"
#include "client/src/weights/stretch_reach.h"

namespace weightmesh::client {

// A publish is: Begin, a pass that fills `measures`, SumMeasures, ChooseHeaders for each block, and
// a pass that encodes. The round ends with a pass that fills `blocks_bad` and `comparisons`, and
// with End. Only the constructor allocates.
class StreamLedger {
 public:
  // `model` must outlive the ledger.
  explicit StreamLedger(const FragmentedModel* model);

  const std::vector<FragmentPlan>& plans() const { return plans_; }
  // Of the last Begin.
  uint32_t fragment() const { return fragment_; }
  const FragmentPlan& plan() const { return plans_[fragment_]; }

  // The tables have room for the largest fragment.
  std::span<PieceMeasure> measures() { return measures_; }  // of each piece
  std::span<OwnRange> own_ranges() { return own_ranges_; }  // of each range
  // Element range · peers + nth.
  std::span<RangeComparison> comparisons() { return comparisons_; }
  // Element block · peers + nth. 1: the seal word is good, and the block's checksum is wrong.
  std::span<uint32_t> blocks_bad() { return blocks_bad_; }

  // Forgets what earlier rounds have seen.
  void Forget();

  // As the functions of Streamer.
  void set_distant_halvings(uint32_t halvings) { distant_halvings_ = halvings; }

  void Begin(uint32_t fragment) { fragment_ = fragment; }
  Move SumMeasures();
  // Fills `own_ranges` for one block, but for the checks. Threads may call it for different blocks
  // at once. With a wire that is not modulo, it needs only the measures of this block.
  void ChooseHeaders(const Block& block);
  // After SumMeasures.
  uint64_t SealWord(const SealKey& key) const;

  StepFactors Factors(float alpha) const;
  // Whether a source or a reader of the segment in this round is distant. Call it before End.
  bool HasDistantPartner(std::span<const Delivery> deliveries, size_t segment) const;
  // REQUIRES: for rows with a snapshot, `results` holds those of CheckSealWord.
  void End(std::span<const Delivery> deliveries, std::span<SegmentMix> results, ReachCount* reach);

 private:
  OwnRange ChooseHeader(const StreamRange& range) const;
  void CountBlock(const Block& block, size_t nth, const Delivery& delivery, SegmentMix* result,
                  ReachCount* reach);

  const FragmentedModel* const model_;
  const std::vector<FragmentPlan> plans_;
  uint32_t fragment_ = 0;
  uint32_t distant_halvings_ = kHalvingsMax + 1;
  std::vector<StretchReach> stretches_;  // of the whole model
  std::vector<PieceMeasure> measures_;
  std::vector<TensorMeasure> tensors_;
  std::vector<OwnRange> own_ranges_;
  std::vector<RangeComparison> comparisons_;
  std::vector<uint32_t> blocks_bad_;
  std::vector<bool> is_finite_;           // of each segment
  std::vector<uint8_t> reader_halvings_;  // of each segment: the most in the next round
};

}  // namespace weightmesh::client
