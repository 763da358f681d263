// The loops over the blocks of a segment.
#include "client/src/weights/segment_passes.h"

#include <algorithm>
#include <cstring>
#include <span>

namespace weightmesh::client {
namespace {

uint64_t LoadWord(const std::byte* from) {
  uint64_t word;
  std::memcpy(&word, from, sizeof word);
  return word;
}

void StoreWord(std::byte* to, uint64_t word) { std::memcpy(to, &word, sizeof word); }

bool BlockIsGood(const SegmentPlace& place, const Kernels& kernels, uint64_t segment_seed,
                 const std::byte* inbox, uint64_t block) {
  const std::byte* const data = inbox + place.offset + block * kBlockBytes;
  return kernels.checksum(data, place.BlockBytes(block), BlockSeed(segment_seed, block)) ==
         LoadWord(inbox + place.seal_offset + 8 * (1 + block));
}

uint32_t ParametersInBlock(const ModelLayout& model, const SegmentPlace& place, uint64_t block) {
  const uint64_t whole = BlockParameters(model.wire);
  return static_cast<uint32_t>(std::min(whole, place.parameters - block * whole));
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

Int8Range RangeOf(const ModelLayout& model, const SegmentPlace& place, uint64_t block,
                  const Piece& piece, const std::byte* data) {
  Int8Range range;
  const uint64_t offset =
      Int8RangesOffset(ParametersInBlock(model, place, block)) + piece.range * sizeof range;
  std::memcpy(&range, data + offset, sizeof range);
  return range;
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
  for (uint64_t block = 0; block < place.blocks; ++block) {
    std::byte* const data = slot + place.offset + block * kBlockBytes;
    const uint64_t bytes = place.BlockBytes(block);
    const uint32_t parameters = ParametersInBlock(model, place, block);
    std::fill(data + parameters * parameter_bytes, data + bytes, std::byte{0});
    const std::span<const Piece> pieces = model.pieces.Block(key.segment, block);
    if (model.wire == WireFormat::kInt8) {
      finite &= EncodeInt8Block(kernels, pieces, parameters, weights, data);
    } else {
      std::byte* next = data;
      for (const Piece& piece : pieces) {
        const float* from = weights[piece.tensor] + piece.offset;
        finite &= kernels.encode(model.wire, from, piece.parameters, next);
        next += piece.parameters * parameter_bytes;
      }
    }
    StoreWord(seal + 8 * (1 + block),
              kernels.checksum(data, bytes, BlockSeed(segment_seed, block)));
  }
  StoreWord(seal, MakeSealWord(key, finite || !model.marks_non_finite ? 0 : kSealNonFinite));
}

void ClearSegment(const ModelLayout& model, size_t segment, float* const* weights) {
  for (uint64_t block = 0; block < model.arena.segments[segment].blocks; ++block) {
    for (const Piece& piece : model.pieces.Block(segment, block)) {
      std::fill_n(weights[piece.tensor] + piece.offset, piece.parameters, 0.0f);
    }
  }
}

SegmentMix VerifySegment(const ModelLayout& model, const Kernels& kernels, const SealKey& key,
                         const std::byte* inbox) {
  const SegmentPlace& place = model.arena.segments[key.segment];
  const uint64_t segment_seed = SegmentSeed(key);
  SegmentMix result = CheckSealWord(place, key, LoadWord(inbox + place.seal_offset));
  for (uint64_t block = 0; result.outcome == Outcome::kArrived && block < place.blocks; ++block) {
    result.blocks_bad += !BlockIsGood(place, kernels, segment_seed, inbox, block);
  }
  if (result.blocks_bad > 0) result.outcome = Outcome::kCorrupt;
  return result;
}

SegmentMix MixSegment(const ModelLayout& model, const Kernels& kernels, const SealKey& peer_key,
                      float alpha, const std::byte* inbox, const std::byte* own_slot,
                      float* const* weights) {
  const SegmentPlace& place = model.arena.segments[peer_key.segment];
  const uint64_t parameter_bytes = WireBytesPerParameter(model.wire);
  SegmentMix result = CheckSealWord(place, peer_key, LoadWord(inbox + place.seal_offset));
  if (result.outcome != Outcome::kArrived) return result;
  const uint64_t segment_seed = SegmentSeed(peer_key);
  DifferenceLanes lanes;
  for (uint64_t block = 0; block < place.blocks; ++block) {
    const uint64_t block_offset = place.offset + block * kBlockBytes;
    const std::byte* const peer = inbox + block_offset;
    if (!BlockIsGood(place, kernels, segment_seed, inbox, block)) {
      result.outcome = Outcome::kCorrupt;
      ++result.blocks_bad;
      continue;
    }
    uint64_t done = 0;
    for (const Piece& piece : model.pieces.Block(peer_key.segment, block)) {
      const bool is_statistic = !model.is_statistic.empty() && model.is_statistic[piece.tensor];
      const std::byte* const own =
          is_statistic || own_slot == nullptr ? nullptr : own_slot + block_offset;
      MixRun run = {weights[piece.tensor] + piece.offset,
                    own == nullptr ? nullptr : own + done * parameter_bytes,
                    peer + done * parameter_bytes, piece.parameters,
                    block * BlockParameters(model.wire) + done};
      if (model.wire == WireFormat::kInt8) {
        run.peer_range = RangeOf(model, place, block, piece, peer);
        if (own != nullptr) run.own_range = RangeOf(model, place, block, piece, own);
      }
      kernels.mix(model.wire, run, alpha, &lanes);
      done += piece.parameters;
    }
  }
  result.difference_squared = lanes.Total();
  return result;
}

}  // namespace weightmesh::client
