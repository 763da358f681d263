// The loops over the blocks of a segment.
#include "client/src/weights/segment_passes.h"

#include <algorithm>
#include <cstring>
#include <span>

namespace weightmesh::client {
namespace {

void StoreWord(std::byte* to, uint64_t word) { std::memcpy(to, &word, sizeof word); }

// There is no branch in the loop, so that the compiler vectorizes it.
bool AreFinite(const float* values, size_t count) {
  uint32_t found = 0;
  for (size_t i = 0; i < count; ++i) {
    found |= MagnitudeBits(values[i]) >= kOrderedInfinity ? 1u : 0u;
  }
  return found == 0;
}

// The arguments for the mix of one piece. `own_slot` may be null.
MixRun MakeMixRun(WireFormat wire, const Block& block, const Piece& piece, const std::byte* inbox,
                  const std::byte* own_slot, float* const* weights) {
  const uint64_t data = block.data + piece.first * WireBytesPerParameter(wire);
  MixRun run = {weights[piece.tensor] + piece.offset,
                own_slot == nullptr ? nullptr : own_slot + data, inbox + data, piece.parameters,
                block.index * BlockParameters(wire) + piece.first};
  if (wire != WireFormat::kInt8) return run;
  const uint64_t range =
      block.data + Int8RangesOffset(block.parameters) + piece.range * sizeof(Int8Range);
  run.peer_range = ReadAt<Int8Range>(inbox + range);
  if (own_slot != nullptr) run.own_range = ReadAt<Int8Range>(own_slot + range);
  return run;
}

// Encodes the weights of an int8 block, and stores their ranges. Returns false if a weight is NaN
// or infinite.
bool EncodeInt8Block(const Kernels& kernels, std::span<const Piece> pieces, uint32_t parameters,
                     const float* const* weights, std::byte* data) {
  std::byte* const ranges = data + Int8RangesOffset(parameters);
  auto* next = reinterpret_cast<int8_t*>(data);
  bool finite = true;
  for (size_t first = 0, end = 0; first < pieces.size(); first = end) {
    const uint32_t number = pieces[first].range;
    Int8Extent extent = Int8ExtentOfNone();
    for (; end < pieces.size() && pieces[end].range == number; ++end) {
      const float* const from = weights[pieces[end].tensor] + pieces[end].offset;
      finite &= kernels.measure_int8(from, pieces[end].parameters, &extent);
    }
    const Int8Range range = MakeInt8Range(extent);
    std::memcpy(ranges + number * sizeof range, &range, sizeof range);
    for (const Piece& piece : pieces.subspan(first, end - first)) {
      kernels.encode_int8(range, weights[piece.tensor] + piece.offset, piece.parameters, next);
      next += piece.parameters;
    }
  }
  return finite;
}

}  // namespace

void SealBlock(const Block& block, const Kernels& kernels, uint64_t seed, std::byte* slot) {
  StoreWord(slot + block.checksum,
            kernels.checksum(slot + block.data, block.bytes, BlockSeed(seed, block.index)));
}

bool BlockIsGood(const Block& block, const Kernels& kernels, uint64_t seed,
                 const std::byte* inbox) {
  return kernels.checksum(inbox + block.data, block.bytes, BlockSeed(seed, block.index)) ==
         ReadAt<uint64_t>(inbox + block.checksum);
}

SegmentMix CheckSealWord(const SegmentPlace& place, const SealKey& key, uint64_t seal_word) {
  SegmentMix result;
  if (!SealWordIsValid(key, seal_word)) {
    result.outcome = Outcome::kCorrupt;
    result.blocks_bad = static_cast<uint32_t>(place.blocks);
  } else if (static_cast<uint32_t>(seal_word) != 0) {
    result.outcome = Outcome::kRefused;
  }
  return result;
}

void PublishSegment(const ModelLayout& model, const Kernels& kernels, const SealKey& key,
                    const float* const* weights, std::byte* slot) {
  const SegmentPlace& place = model.arena.segments[key.segment];
  const uint64_t parameter_bytes = WireBytesPerParameter(model.wire);
  const uint64_t segment_seed = SegmentSeed(key);
  std::byte* const seal = slot + place.seal_offset;
  bool finite = true;
  for (const Block& block : model.pieces.BlocksOf(key.segment)) {
    std::byte* const data = slot + block.data;
    std::fill(data + block.parameters * parameter_bytes, data + block.bytes, std::byte{0});
    if (model.wire == WireFormat::kInt8) {
      finite &= EncodeInt8Block(kernels, model.pieces.Of(block), block.parameters, weights, data);
    } else {
      for (const Piece& piece : model.pieces.Of(block)) {
        finite &= kernels.encode(model.wire, weights[piece.tensor] + piece.offset, piece.parameters,
                                 data + piece.first * parameter_bytes);
      }
    }
    SealBlock(block, kernels, segment_seed, slot);
  }
  StoreWord(seal, MakeSealWord(key, finite || !model.marks_non_finite ? 0 : kSealNonFinite));
}

SegmentMix VerifySegment(const ModelLayout& model, const Kernels& kernels, const SealKey& key,
                         const std::byte* inbox) {
  const SegmentPlace& place = model.arena.segments[key.segment];
  const uint64_t segment_seed = SegmentSeed(key);
  SegmentMix result = CheckSealWord(place, key, ReadAt<uint64_t>(inbox + place.seal_offset));
  if (result.outcome != Outcome::kArrived) return result;
  for (const Block& block : model.pieces.BlocksOf(key.segment)) {
    result.blocks_bad += !BlockIsGood(block, kernels, segment_seed, inbox);
  }
  if (result.blocks_bad > 0) result.outcome = Outcome::kCorrupt;
  return result;
}

SegmentMix MixSegment(const ModelLayout& model, const Kernels& kernels, const SealKey& peer_key,
                      float alpha, const std::byte* inbox, const std::byte* own_slot,
                      float* const* weights) {
  const SegmentPlace& place = model.arena.segments[peer_key.segment];
  SegmentMix result = CheckSealWord(place, peer_key, ReadAt<uint64_t>(inbox + place.seal_offset));
  if (result.outcome != Outcome::kArrived) return result;
  const uint64_t segment_seed = SegmentSeed(peer_key);
  DifferenceLanes lanes;
  for (const Block& block : model.pieces.BlocksOf(peer_key.segment)) {
    if (!BlockIsGood(block, kernels, segment_seed, inbox)) {
      result.outcome = Outcome::kCorrupt;
      ++result.blocks_bad;
      continue;
    }
    for (const Piece& piece : model.pieces.Of(block)) {
      const bool is_statistic = !model.is_statistic.empty() && model.is_statistic[piece.tensor];
      const std::byte* const own = is_statistic ? nullptr : own_slot;
      kernels.mix(model.wire, MakeMixRun(model.wire, block, piece, inbox, own, weights), alpha,
                  &lanes);
    }
  }
  result.difference_squared = lanes.Total();
  return result;
}

bool SegmentIsFinite(const ModelLayout& model, size_t segment, const float* const* weights) {
  for (const Block& block : model.pieces.BlocksOf(segment)) {
    for (const Piece& piece : model.pieces.Of(block)) {
      if (!AreFinite(weights[piece.tensor] + piece.offset, piece.parameters)) return false;
    }
  }
  return true;
}

// Copies by mixing with alpha 1 into weights of zero. This works for every wire format, but it
// loses the sign of a zero. So fp32 is copied as it is.
void CopySegment(const ModelLayout& model, const Kernels& kernels, size_t segment,
                 const std::byte* snapshot, float* const* weights) {
  DifferenceLanes ignored;
  for (const Block& block : model.pieces.BlocksOf(segment)) {
    for (const Piece& piece : model.pieces.Of(block)) {
      MixRun run = MakeMixRun(model.wire, block, piece, snapshot, /*own_slot=*/nullptr, weights);
      if (model.wire == WireFormat::kFp32) {
        std::memcpy(run.weights, run.peer, run.count * sizeof(float));
        continue;
      }
      // The own term is 0, whatever its bytes are, because own_range is 0.
      if (model.wire == WireFormat::kInt8) run.own = run.peer;
      std::fill_n(run.weights, run.count, 0.0f);
      kernels.mix(model.wire, run, 1.0f, &ignored);
    }
  }
}

}  // namespace weightmesh::client
