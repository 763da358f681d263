// Quantizes the values of one segment of the model for the network, and decodes them again.
//
// Replicas that train with local_steps="auto" sync the model in slices called *segments*. A segment
// consists of *pieces*, each of which is a part of one tensor. Its serialized form, a Code, is the
// pieces one after another. Each has a header (bits per value, flags, and one number called the
// scalar), followed by its quantized values. This file only walks through the pieces. The
// arithmetic is in the CPU kernels of kernels/code_kernels.h.
#include "client/src/sync/global/format/code.h"

#include "client/src/kernels/code_kernels.h"

namespace weightmesh::client::global {

// Finds the start of each piece. The code may come from the network, so a wrong number of bits or a
// wrong total size gives an empty result.
std::vector<PieceCode> PiecesOf(const Segment& segment, const Code& code) {
  std::vector<PieceCode> pieces;
  size_t offset = 0;
  for (const Piece& piece : segment.pieces) {
    if (offset >= code.size()) return {};
    pieces.push_back(PieceCode{&code[offset]});
    const uint32_t bits = pieces.back().bits();
    if (bits != 0 && bits != 2 && bits != 4 && bits != 8 && bits != 32) return {};
    offset += update_code::PieceBytes(bits, piece.size());
  }
  if (offset != code.size()) pieces.clear();
  return pieces;
}

// Appends a piece's header and room for its values, and returns the header's offset.
size_t AddPiece(const Piece& piece, uint32_t bits, uint8_t flags, float scalar, Code* code) {
  // The scalar is stored as a bfloat16, rounded to the nearest.
  const update_code::Header header = {static_cast<uint8_t>(piece.BitsFor(bits)), flags,
                                      static_cast<uint16_t>((Fp32Bits(scalar) + 0x8000) >> 16)};
  const size_t offset = code->size();
  code->resize(offset + update_code::PieceBytes(header.bits, piece.size()));
  std::memcpy(&(*code)[offset], &header, sizeof header);
  return offset;
}

// Serializes all values of a segment with `bits` each. With 32 bits they are copied exactly.
SharedCode EncodeSegment(const Segment& segment, std::span<const float> values, uint32_t bits) {
  auto code = std::make_shared<Code>();
  code->reserve(segment.CodeBytes(bits));
  for (const Piece& piece : segment.pieces) {
    const size_t offset = AddPiece(piece, bits, /*flags=*/0, /*scalar=*/0, code.get());
    if (bits == 32) {
      std::memcpy(&(*code)[offset + sizeof(update_code::Header)], &values[piece.first],
                  piece.size() * sizeof(float));
    } else {
      BestCodeKernels().encode(&values[piece.first], piece.size(), &(*code)[offset]);
    }
  }
  return code;
}

std::vector<float> DecodeSegment(const Segment& segment, const Code& code) {
  std::vector<float> values(segment.size);
  const std::vector<PieceCode> codes = PiecesOf(segment, code);
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    BestCodeKernels().decode(codes[k].data, piece.size(), &values[piece.first]);
  }
  return values;
}

}  // namespace weightmesh::client::global
