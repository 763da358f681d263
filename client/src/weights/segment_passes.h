// Publishes a segment into a slot, and mixes a delivered segment. Any thread; threads may work on
// different segments at once.
//
// Both work block by block, so that a block is still in cache when its checksum is computed.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "client/src/weights/kernels.h"
#include "client/src/weights/piece_map.h"
#include "proto/arena_layout.h"
#include "proto/outcome.h"
#include "proto/segment_seal.h"

namespace weightmesh::client {

// The model as these functions need it. Immutable after the attach.
struct ModelLayout {
  ArenaLayout arena;
  PieceMap pieces;
  std::vector<bool> is_statistic;  // of each tensor; empty: no tensor is one
  WireFormat wire = WireFormat::kFp32;
  bool marks_non_finite = true;  // false: readers take NaN and infinity like any other value
};

// In int8: the range of `piece`, from the wire data of its block at `data`.
Int8Range RangeOf(const ModelLayout& model, const SegmentPlace& place, uint64_t block,
                  const Piece& piece, const std::byte* data);

// Writes segment `key.segment` of the weights into the slot at `slot`: wire data, padding,
// checksums, seal word. `weights[i]` is tensor i. Writes every byte of the segment's place.
void PublishSegment(const ModelLayout& model, const Kernels& kernels, const SealKey& key,
                    const float* const* weights, std::byte* slot);

// The result of a mix, as it goes into a MixedSegment of the control page.
struct SegmentMix {
  Outcome outcome = Outcome::kArrived;  // kArrived, kCorrupt or kRefused
  uint32_t blocks_bad = 0;
  double difference_squared = 0;  // over the blocks that were mixed
};

// Checks only the seal word of a delivered segment. kArrived if it is good; kCorrupt with all
// blocks bad if it is not; kRefused if the snapshot holds NaN or infinity.
SegmentMix CheckSealWord(const SegmentPlace& place, const SealKey& key, uint64_t seal_word);

// Checks a delivered segment without mixing it. kArrived if every block is good.
SegmentMix VerifySegment(const ModelLayout& model, const Kernels& kernels, const SealKey& key,
                         const std::byte* inbox);

// Mixes segment `peer_key.segment` from the inbox buffer at `inbox` into `weights`. The own term
// comes from the slot at `own_slot`. For a statistic, and if `own_slot` is null, it comes from
// `weights`. If a block is bad, its weights stay as they are, and the outcome is kCorrupt. Nothing
// is mixed if the seal word is bad (kCorrupt, all blocks bad) or the snapshot holds NaN or infinity
// (kRefused).
SegmentMix MixSegment(const ModelLayout& model, const Kernels& kernels, const SealKey& peer_key,
                      float alpha, const std::byte* inbox, const std::byte* own_slot,
                      float* const* weights);

// Sets every weight of the segment to zero.
void ClearSegment(const ModelLayout& model, size_t segment, float* const* weights);

}  // namespace weightmesh::client
