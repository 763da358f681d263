// Publishes a segment into a slot, and mixes a delivered segment. Any thread; threads may work on
// different segments at once.
//
// Both work block by block, so that a block is still in cache when its checksum is computed.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

#include "client/src/kernels/kernels.h"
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

template <typename Value>
Value ReadAt(const std::byte* from) {
  Value value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

// Write and verify the checksum of a block. `seed` is the SegmentSeed of its snapshot.
void SealBlock(const Block& block, const Kernels& kernels, uint64_t seed, std::byte* slot);
bool BlockIsGood(const Block& block, const Kernels& kernels, uint64_t seed, const std::byte* inbox);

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

// Whether every weight of the segment is finite.
bool SegmentIsFinite(const ModelLayout& model, size_t segment, const float* const* weights);

// Copies the segment from the snapshot at `snapshot` into `weights`. REQUIRES: VerifySegment or
// MixSegment found the snapshot good.
void CopySegment(const ModelLayout& model, const Kernels& kernels, size_t segment,
                 const std::byte* snapshot, float* const* weights);

}  // namespace weightmesh::client
