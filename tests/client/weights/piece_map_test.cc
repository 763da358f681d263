// PieceMap: every parameter is in exactly one piece, in order, for all positions of tensors and
// blocks.
#include "client/src/weights/piece_map.h"

#include <gtest/gtest.h>

#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

// Checks that all pieces together are the flattened model, cut only at the bounds of blocks and
// tensors.
void ExpectTiles(const std::vector<uint64_t>& tensor_parameters, const ArenaLayout& layout,
                 WireFormat wire) {
  const PieceMap pieces(tensor_parameters, layout, wire);
  const uint64_t block_parameters = BlockParameters(wire);
  uint32_t tensor = 0;
  uint64_t offset = 0;
  for (size_t segment = 0; segment < layout.segments.size(); ++segment) {
    const SegmentPlace& place = layout.segments[segment];
    for (uint64_t block = 0; block < place.blocks; ++block) {
      uint64_t in_block = 0;
      for (const Piece& piece : pieces.Of(pieces.BlocksOf(segment)[block])) {
        ASSERT_EQ(piece.tensor, tensor);
        ASSERT_EQ(piece.offset, offset);
        ASSERT_EQ(piece.first, in_block);
        ASSERT_GE(piece.parameters, 1u);
        in_block += piece.parameters;
        offset += piece.parameters;
        ASSERT_LE(offset, tensor_parameters[tensor]);
        if (offset == tensor_parameters[tensor]) {
          ++tensor;
          offset = 0;
        }
      }
      ASSERT_EQ(in_block, std::min(block_parameters, place.parameters - block * block_parameters));
    }
  }
  EXPECT_EQ(tensor, tensor_parameters.size());
}

TEST(PieceMap, TilesTheModel) {
  for (const WireFormat wire : {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8}) {
    const uint64_t block = BlockParameters(wire);
    const std::vector<std::vector<uint64_t>> models = {
        {1}, {1, 1, 1}, {block}, {block - 1, 2, block - 1}, {3 * block + 1, 5}, {1, block, block}};
    for (const std::vector<uint64_t>& sizes : models) {
      uint64_t parameters = 0;
      for (const uint64_t size : sizes) parameters += size;
      for (const uint64_t segments : {1, 2, 3, 7}) {
        if (segments > parameters) continue;
        const ArenaLayout layout =
            MakeArenaLayout(EqualSegmentBounds(parameters, segments), wire, 3, 4096);
        ExpectTiles(sizes, layout, wire);
      }
    }
  }
}

TEST(PieceMap, ManyTensorsInOneBlock) {
  const std::vector<uint64_t> sizes(1000, 3);
  const ArenaLayout layout = MakeArenaLayout({0, 1, 2999, 3000}, WireFormat::kBf16, 3, 4096);
  ExpectTiles(sizes, layout, WireFormat::kBf16);
}

TEST(PieceMap, ATensorWithoutParametersIsInNoBlock) {
  const ArenaLayout layout = MakeArenaLayout({0, 5, 12}, WireFormat::kFp32, 3, 4096);
  const PieceMap map({0, 5, 0, 0, 7, 0}, layout, WireFormat::kFp32);
  ASSERT_EQ(map.Of(map.BlocksOf(0)[0]).size(), 1u);
  EXPECT_EQ(map.Of(map.BlocksOf(0)[0])[0].tensor, 1u);
  ASSERT_EQ(map.Of(map.BlocksOf(1)[0]).size(), 1u);
  EXPECT_EQ(map.Of(map.BlocksOf(1)[0])[0].tensor, 4u);
  EXPECT_EQ(map.Of(map.BlocksOf(1)[0])[0].parameters, 7u);
}

TEST(PieceMap, InInt8APieceHasItsOwnRangeWhileThereIsRoom) {
  const std::vector<uint64_t> sizes = {4000, 5000, 1, 4096, 4097};
  const ArenaLayout layout = MakeArenaLayout({0, 17194}, WireFormat::kInt8, 3, 4096);
  const PieceMap map(sizes, layout, WireFormat::kInt8);
  std::vector<uint64_t> parameters;
  for (const Piece& piece : map.Of(map.BlocksOf(0)[0])) {
    EXPECT_EQ(piece.range, parameters.size());
    parameters.push_back(piece.parameters);
  }
  EXPECT_EQ(parameters, (std::vector<uint64_t>{4000, 4096, 904, 1, 4096, 4096, 1}));

  // A KiB has room for 30 ranges beside 775 parameters.
  const ArenaLayout small = MakeArenaLayout({0, 775}, WireFormat::kInt8, 3, 4096);
  const PieceMap shared(std::vector<uint64_t>(775, 1), small, WireFormat::kInt8);
  ASSERT_EQ(shared.Of(shared.BlocksOf(0)[0]).size(), 775u);
  for (size_t i = 0; i < 775; ++i)
    ASSERT_EQ(shared.Of(shared.BlocksOf(0)[0])[i].range, i * 30 / 775) << i;
}

TEST(PieceMap, OneParameterASegment) {
  const ArenaLayout layout =
      MakeArenaLayout(EqualSegmentBounds(40, 40), WireFormat::kFp32, 3, 4096);
  ExpectTiles({13, 27}, layout, WireFormat::kFp32);
}

}  // namespace
}  // namespace weightmesh::client
