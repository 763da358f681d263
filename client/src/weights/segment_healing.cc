// The loops over the weights of a segment.
#include "client/src/weights/segment_healing.h"

#include <bit>
#include <cstdint>
#include <cstring>

namespace weightmesh::client {
namespace {

// The exponent bits of an fp32 number. All of them are set in infinity and NaN only.
constexpr uint32_t kExponent = 0x7f800000;

// There is no branch in the loop, so that the compiler vectorizes it.
bool AreFinite(const float* values, size_t count) {
  uint32_t found = 0;
  for (size_t i = 0; i < count; ++i) {
    found |= (std::bit_cast<uint32_t>(values[i]) & kExponent) == kExponent ? 1u : 0u;
  }
  return found == 0;
}

}  // namespace

bool SegmentIsFinite(const ModelLayout& model, size_t segment, const float* const* weights) {
  for (uint64_t block = 0; block < model.arena.segments[segment].blocks; ++block) {
    for (const Piece& piece : model.pieces.Block(segment, block)) {
      if (!AreFinite(weights[piece.tensor] + piece.offset, piece.parameters)) return false;
    }
  }
  return true;
}

// Copies by mixing with alpha 1 into weights of zero. This works for every wire format, but it
// loses the sign of a zero. So fp32 is copied as it is.
void CopySegment(const ModelLayout& model, const Kernels& kernels, size_t segment,
                 const std::byte* snapshot, float* const* weights) {
  const bool is_fp32 = model.wire == WireFormat::kFp32;
  if (!is_fp32) ClearSegment(model, segment, weights);
  const SegmentPlace& place = model.arena.segments[segment];
  const uint64_t parameter_bytes = WireBytesPerParameter(model.wire);
  DifferenceLanes ignored;
  for (uint64_t block = 0; block < place.blocks; ++block) {
    const std::byte* const data = snapshot + place.offset + block * kBlockBytes;
    const std::byte* from = data;
    for (const Piece& piece : model.pieces.Block(segment, block)) {
      MixRun run = {weights[piece.tensor] + piece.offset, /*own=*/nullptr, from, piece.parameters,
                    0};
      if (model.wire == WireFormat::kInt8) {
        // The own term is 0, whatever its bytes are, because own_range is 0.
        run.own = from;
        run.peer_range = RangeOf(model, place, block, piece, data);
      }
      if (is_fp32) {
        std::memcpy(weights[piece.tensor] + piece.offset, from, piece.parameters * sizeof(float));
      } else {
        kernels.mix(model.wire, run, 1.0f, &ignored);
      }
      from += piece.parameters * parameter_bytes;
    }
  }
}

}  // namespace weightmesh::client
