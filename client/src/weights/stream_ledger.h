// StreamLedger: the bookkeeping that the CPU and GPU versions of a Streamer (streamer.h) share. A
// Streamer syncs one *fragment* of the model per round: it *publishes* it for the peers, and later
// averages theirs into the weights. Its passes over the weights fill this class's tables. The
// ledger then chooses each range's quantization, and sums up the results. It runs on the trainer's
// thread.
//
// Terms:
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - The *wire* is the number format on the network. The *modulo* wires (mod8, mod4) send only the
//   low bits of each quantized weight, and the receiver takes the high bits from its own. That
//   works only if the two are within a distance called the *reach*.
// - A replica on a slow link takes part in only 1 of 2^h rounds, and h is its number of *halvings*.
//   One with many halvings is *distant*.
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
  // The fragment of the last Begin, and its tables.
  uint32_t fragment() const { return fragment_; }
  const FragmentPlan& plan() const { return plans_[fragment_]; }

  // The tables have room for the largest fragment.
  // By piece: its extremes, and how far it has moved.
  std::span<PieceMeasure> measures() { return measures_; }
  // By range: this replica's quantization header.
  std::span<OwnRange> own_ranges() { return own_ranges_; }
  // At [range · peers + peer]: whether that peer's values were usable, and how far away they were.
  std::span<RangeComparison> comparisons() { return comparisons_; }
  // At [block · peers + peer]: 1 if that peer's block has arrived with a wrong checksum.
  std::span<uint32_t> blocks_bad() { return blocks_bad_; }

  // Forgets the distances that earlier rounds have seen, because the weights have been replaced.
  void Forget();

  // Replicas with at least this many halvings are distant.
  void set_distant_halvings(uint32_t halvings) { distant_halvings_ = halvings; }

  void Begin(uint32_t fragment) { fragment_ = fragment; }
  // Combines `measures` into the move of the whole fragment, and of each tensor.
  Move SumMeasures();
  // Fills `own_ranges` for one block, except for RangeHeader::check, which the encoding adds.
  // Threads may call it for different blocks at once. Only a modulo wire needs SumMeasures first.
  void ChooseHeaders(const Block& block);
  // The word that is stored with a segment. It names the replica and the round, and says whether
  // the values are finite. REQUIRES: SumMeasures has run.
  uint64_t SealWord(const SealKey& key) const;

  // The factors of the averaging, for the mixing weight `alpha`.
  StepFactors Factors(float alpha) const;
  // Whether a peer that sends or receives the segment in this round is distant. Call it before End.
  bool HasDistantPartner(std::span<const Delivery> deliveries, size_t segment) const;
  // Sums the tables into `results` and `reach`, and learns the reach for the next round. The spans
  // have a row for each peer and segment. REQUIRES: where data has arrived, `results` holds the
  // outcome of CheckSealWord.
  void End(std::span<const Delivery> deliveries, std::span<SegmentMix> results, ReachCount* reach);

 private:
  OwnRange ChooseHeader(const StreamRange& range) const;
  void CountBlock(const Block& block, size_t nth, const Delivery& delivery, SegmentMix* result,
                  ReachCount* reach);

  const FragmentedModel* const model_;
  const std::vector<FragmentPlan> plans_;
  uint32_t fragment_ = 0;
  uint32_t distant_halvings_ = kHalvingsMax + 1;
  std::vector<StretchReach> stretches_;  // the reach of each tensor in each segment of the model
  std::vector<PieceMeasure> measures_;
  std::vector<TensorMeasure> tensors_;
  std::vector<OwnRange> own_ranges_;
  std::vector<RangeComparison> comparisons_;
  std::vector<uint32_t> blocks_bad_;
  std::vector<bool> is_finite_;  // by segment
  // By segment: the most among its receivers in the next round.
  std::vector<uint8_t> reader_halvings_;
};

}  // namespace weightmesh::client
