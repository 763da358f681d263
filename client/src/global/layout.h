// Layout: how a global model is cut into segments. The same on all replicas of a run. Pure.
//
// A segment is a tile of a matrix, a range of another tensor, or several small tensors. Tiles are
// about square, because the orthogonalization gains least from a few long rows.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

struct TensorShape {
  uint64_t parameters = 0;  // 0: it is tied to an earlier one
  uint64_t rows = 1;        // its first extent
  bool is_statistic = false;
  std::array<uint64_t, 2> whole = {};  // rows and columns, if it is a shard
  bool is_table = false;  // of embeddings, or an output layer. It has no effect on the tiles.
};

// The part of a tensor in a segment.
struct Piece {
  uint32_t number = 0;  // in the model
  uint32_t tensor = 0;
  uint64_t offset = 0;      // of its first value, in the tensor
  uint64_t flat_first = 0;  // and in the flattened model
  uint64_t stride = 0;      // from one of its rows to the next
  uint32_t rows = 1;
  uint32_t columns = 0;
  uint32_t first = 0;      // among the values of its segment
  bool is_matrix = false;  // its owner may orthogonalize it
  bool is_statistic = false;
  uint32_t table_columns = 0;  // the length of a table's rows within the piece; 0: it is no table

  // A row-major matrix among the values of a piece.
  struct Rows {
    uint32_t first = 0;
    uint32_t count = 0;
    uint32_t columns = 0;

    uint32_t size() const { return count * columns; }
  };
  // All of a tile, or the whole rows in a range of a long table. Empty for other pieces.
  Rows Grid() const;
  uint32_t size() const { return rows * columns; }
  // From its first value in the tensor to its last.
  uint64_t span() const { return (rows - 1) * stride + columns; }
  // What it takes of a link that affords `bits`.
  uint32_t BitsFor(uint32_t bits) const;
};

struct Segment {
  uint64_t first = 0;  // among the values of all segments
  uint32_t size = 0;
  std::vector<Piece> pieces;

  uint32_t CodeBytes(uint32_t bits) const;
};

struct Layout {
  // Each of so many `replicas` can own several segments.
  Layout(std::span<const TensorShape> tensors, uint32_t replicas);

  uint32_t count() const { return static_cast<uint32_t>(segments.size()); }

  struct PieceRef {
    uint32_t segment = 0;
    uint32_t piece = 0;  // in it
  };
  const Piece& PieceAt(PieceRef place) const { return segments[place.segment].pieces[place.piece]; }
  // The pieces that may have values in that range of the flattened model.
  std::span<const PieceRef> PiecesIn(uint64_t first, uint64_t count) const;

  std::vector<Segment> segments;
  uint64_t parameters = 0;
  uint32_t pieces = 0;

 private:
  // With segments of at `most` so many parameters.
  void Fill(std::span<const TensorShape> tensors, uint64_t most);

  std::vector<PieceRef> piece_refs_;  // by Piece::number
};

// The owner of each segment, among `replicas`. Owners get about equal bytes, and most segments keep
// their owner if a replica comes or goes. REQUIRES: there is a replica.
std::vector<uint64_t> AssignOwners(const Layout& layout, std::span<const uint64_t> replicas);

// How much `replica` is preferred for `segment` (rendezvous hashing).
uint64_t Affinity(uint64_t replica, uint64_t segment);

}  // namespace weightmesh::client::global
