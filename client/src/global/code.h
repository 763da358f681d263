// Code: the quantized values of one segment of the global model, as they are sent in an update, a
// step or a copy. It is the segment's pieces one after another, each with a header and in the
// format of proto/update_code.h.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "client/src/global/layout.h"
#include "proto/update_code.h"

namespace weightmesh::client::global {

using Code = std::vector<uint8_t>;
using SharedCode = std::shared_ptr<const Code>;

// The flags in the header of a piece.
// No optimizer has made this change, so it is averaged without momentum.
constexpr uint8_t kPlain = 1;
// The change is too large to quantize, so the step that carries it has 32 bits, too.
constexpr uint8_t kExact = 2;
// The change is intended, so the owner does not clip it.
constexpr uint8_t kTrusted = 4;
// The script has loaded other weights. In a step: most replicas have, so the momentum restarts.
constexpr uint8_t kReset = 8;
// The script has recently loaded weights close to its own. That counts as a vote for another
// replica's reset.
constexpr uint8_t kLoaded = 16;
// In a step or a sum: it holds an update far beyond the usual ones, which a rollback may discard.
constexpr uint8_t kSpike = 32;

// A view of one piece of a code.
struct PieceCode {
  uint32_t bits() const { return data[0]; }
  uint8_t flags() const { return data[1]; }
  // In an update: the fraction by which weight decay has shrunk the piece. In a step: its peak
  // (record.h).
  float note() const { return Fp32FromBits((data[2] | uint32_t{data[3]} << 8) << 16); }

  const uint8_t* data;
};

// Returns a view of each piece, or none if `code` does not have the size that its headers give.
std::vector<PieceCode> PiecesOf(const Segment& segment, const Code& code);

// Appends a header and room for the values. Returns the header's offset.
size_t AddPiece(const Piece& piece, uint32_t bits, uint8_t flags, float note, Code* code);

// REQUIRES: the values are finite.
SharedCode EncodeSegment(const Segment& segment, std::span<const float> values, uint32_t bits);
std::vector<float> DecodeSegment(const Segment& segment, const Code& code);

}  // namespace weightmesh::client::global
