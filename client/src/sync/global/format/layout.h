// Layout: how a model is cut into *segments*, the slices in which replicas sync it. With
// local_steps="auto", each segment has one replica as its *owner*, which averages all replicas'
// updates to it and sends back an *outer step*. All replicas compute the same layout from the
// tensors' shapes, so it is never sent.
//
// A segment is a rectangular tile of a matrix, a range of another tensor, or several small tensors.
// The part of one tensor in a segment is a *piece*. Tiles are about square, because the owner
// orthogonalizes their updates as the Muon optimizer does, which gains little from a few long rows.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

struct TensorShape {
  uint64_t parameters = 0;    // 0 if the tensor is tied to an earlier one
  uint64_t rows = 1;          // the size of its first dimension
  bool is_statistic = false;  // a buffer such as a running mean, which no optimizer trains
  // The rows and columns of the whole tensor, if this is only a shard of it.
  std::array<uint64_t, 2> whole = {};
  // An embedding table or an output layer (a "table"). This does not affect how it is cut.
  bool is_table = false;
};

// The part of a tensor in a segment.
struct Piece {
  uint32_t number = 0;      // its index among all pieces of the model
  uint32_t tensor = 0;      // the index of its tensor
  uint64_t offset = 0;      // the index of its first value in the tensor
  uint64_t flat_first = 0;  // the index of that value if all tensors are concatenated
  uint64_t stride = 0;      // the distance between two of its rows in the tensor
  uint32_t rows = 1;
  uint32_t columns = 0;
  uint32_t first = 0;      // the index of its first value in its segment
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
  // The whole rows in the piece: all of a tile, or those within a range of a table. Empty
  // otherwise.
  Rows Grid() const;
  uint32_t size() const { return rows * columns; }
  // How many of the tensor's values lie from its first to its last, including both.
  uint64_t span() const { return (rows - 1) * stride + columns; }
  // The bits per value if the segment is sent with `bits`. Statistics and tiny pieces always get
  // 32.
  uint32_t BitsFor(uint32_t bits) const;
};

struct Segment {
  uint64_t first = 0;  // the index of its first value if all segments are concatenated
  uint32_t size = 0;
  std::vector<Piece> pieces;

  // Its serialized size if it is quantized to `bits` per value.
  uint32_t CodeBytes(uint32_t bits) const;
};

struct Layout {
  // Chooses segments small enough that each of `replicas` owns several.
  Layout(std::span<const TensorShape> tensors, uint32_t replicas);

  uint32_t count() const { return static_cast<uint32_t>(segments.size()); }

  struct PieceRef {
    uint32_t segment = 0;
    uint32_t piece = 0;  // the index in Segment::pieces
  };
  const Piece& PieceAt(PieceRef place) const { return segments[place.segment].pieces[place.piece]; }
  // The pieces that may have values in that range of the flattened model.
  std::span<const PieceRef> PiecesIn(uint64_t first, uint64_t count) const;

  std::vector<Segment> segments;
  uint64_t parameters = 0;
  uint32_t pieces = 0;  // their number in all segments

 private:
  // Cuts the tensors into segments of at most `size_max` parameters.
  void Fill(std::span<const TensorShape> tensors, uint64_t size_max);

  std::vector<PieceRef> piece_refs_;  // by Piece::number
};

// The owner of each segment, among `replicas`. Owners get about equal bytes, and most segments keep
// their owner if a replica comes or goes. REQUIRES: there is a replica.
std::vector<uint64_t> AssignOwners(const Layout& layout, std::span<const uint64_t> replicas);

// The rank of `replica` for `segment` in rendezvous hashing. The lowest one is preferred.
uint64_t Affinity(uint64_t replica, uint64_t segment);

}  // namespace weightmesh::client::global
