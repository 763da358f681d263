// PieceMap: the pieces of tensors that make up each block of each segment. Pure; immutable.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "cuda/arithmetic/block_table.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

using gpu::Block;
using gpu::Piece;

// All blocks of `layout`, without pieces and ranges. They hold at most `parameters` parameters.
std::vector<Block> CutIntoBlocks(const ArenaLayout& layout, WireFormat wire,
                                 uint64_t parameters = UINT64_MAX);

// Built once, at the attach. Only the constructor allocates.
class PieceMap {
 public:
  PieceMap() = default;
  // `tensor_parameters[i]` is the size of tensor i, or 0 if the tensor is tied to an earlier one.
  // REQUIRES: their sum is the sum of the sizes of `layout`'s segments.
  PieceMap(const std::vector<uint64_t>& tensor_parameters, const ArenaLayout& layout,
           WireFormat wire);

  // All are in the order of the flattened model.
  const std::vector<Block>& blocks() const { return blocks_; }
  const std::vector<Piece>& pieces() const { return pieces_; }
  std::span<const Block> BlocksOf(size_t segment) const;
  std::span<const Piece> Of(const Block& block) const {
    return {pieces_.data() + block.first_piece, block.pieces};
  }

 private:
  std::vector<Block> blocks_;
  std::vector<Piece> pieces_;
};

}  // namespace weightmesh::client
