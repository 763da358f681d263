// Code: the values of one segment of the model, quantized for the network.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Updates, outer steps and full copies of a segment all travel as a Code. A segment consists of
// *pieces*, each of which is a part of one tensor. Its Code is the pieces one after another. Each
// has a header of 4 bytes (bits per value, flags, and one bfloat16 scalar), followed by its values
// in the format of cuda/arithmetic/update_code.h.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "client/src/sync/global/format/layout.h"
#include "cuda/arithmetic/update_code.h"

namespace weightmesh::client::global {

using Code = std::vector<uint8_t>;
using SharedCode = std::shared_ptr<const Code>;

// The flags in the header of a piece. They tell the owner how to treat that part of an update.
//
// No optimizer has made this change, so it is averaged without momentum.
constexpr uint8_t kPlain = 1;
// The change is too large to quantize, so the step that carries it has 32 bits, too.
constexpr uint8_t kExact = 2;
// The change is intended, so the owner does not clip it.
constexpr uint8_t kTrusted = 4;
// In an update: the script has loaded other weights, as in a rollback (a "reset"). In an outer
// step: most replicas have done so, and the outer momentum restarts.
constexpr uint8_t kReset = 8;
// The script has recently loaded weights close to its own. A reset takes effect only if most
// replicas support it, and this flag counts as support.
constexpr uint8_t kLoaded = 16;
// The values contain an update far larger than usual, as after a loss spike. A replica that rolls
// back can then discard them. Only outer steps and the mean of a site's updates have this flag.
constexpr uint8_t kSpike = 32;

// A view of one piece of a code.
struct PieceCode {
  uint32_t bits() const { return data[0]; }
  uint8_t flags() const { return data[1]; }
  // In an update: the fraction by which weight decay has shrunk the piece.
  float weight_decay() const { return scalar(); }
  // In an outer step: the largest relative change that the piece has had (Record::Piece::peak).
  float peak() const { return scalar(); }
  float scalar() const {
    const uint32_t bfloat16 = data[2] | uint32_t{data[3]} << 8;
    return Fp32FromBits(bfloat16 << 16);
  }

  const uint8_t* data;  // the piece's header, which its values follow
};

// Returns a view of each piece, or none if `code` does not have the size that its headers give.
std::vector<PieceCode> PiecesOf(const Segment& segment, const Code& code);

// Appends a header and room for the values. Returns the header's offset.
size_t AddPiece(const Piece& piece, uint32_t bits, uint8_t flags, float scalar, Code* code);

// Quantizes a segment's values to `bits` each, with no flags. REQUIRES: the values are finite.
SharedCode EncodeSegment(const Segment& segment, std::span<const float> values, uint32_t bits);
std::vector<float> DecodeSegment(const Segment& segment, const Code& code);

}  // namespace weightmesh::client::global
