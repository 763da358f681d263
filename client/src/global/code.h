// Code: the values of one segment as they travel: its pieces one after another, each as in
// proto/update_code.h. Pure.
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

// Flags of a piece of an update.
constexpr uint8_t kPlain = 1;    // no optimizer made this move, so it gets no outer step
constexpr uint8_t kExact = 2;    // it is too large to be quantized, also on the way back
constexpr uint8_t kTrusted = 4;  // it is meant, however large it is
// The script has replaced the weights. In a step: most replicas have, so the piece begins anew.
constexpr uint8_t kReset = 8;
// The script has lately loaded weights that were near its own. That supports another's reset.
constexpr uint8_t kLoaded = 16;
// In a step or a sum: it holds an update far beyond the usual ones, which a rollback may discard.
constexpr uint8_t kSpike = 32;

// A view of one piece of a code.
struct PieceCode {
  uint32_t bits() const { return data[0]; }
  uint8_t flags() const { return data[1]; }
  // In an update: the share by which weight decay has shrunk the piece. In a step: its peak.
  float note() const { return Fp32FromBits((data[2] | uint32_t{data[3]} << 8) << 16); }

  const uint8_t* data;
};

// Empty unless `code` has the size that its headers give.
std::vector<PieceCode> PiecesOf(const Segment& segment, const Code& code);

// Appends a header and room for the values. Returns the header's offset.
size_t AddPiece(const Piece& piece, uint32_t bits, uint8_t flags, float note, Code* code);

// REQUIRES: the values are finite.
SharedCode EncodeSegment(const Segment& segment, std::span<const float> values, uint32_t bits);
std::vector<float> DecodeSegment(const Segment& segment, const Code& code);

}  // namespace weightmesh::client::global
