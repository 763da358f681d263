// Cuts a model's tensors into *segments*, the slices in which replicas sync it, and assigns each
// segment to an *owner*. The owner is the replica that averages all updates to that segment. Every
// replica computes both results by itself, so they must be deterministic.
//
// There are three stages:
// 1. CutIntoPieces cuts each tensor into *pieces*: a matrix into roughly square *tiles*, and any
//    other tensor into ranges. Tiles are square because owners orthogonalize their updates, as the
//    Muon optimizer does, which gains little from a few long rows.
// 2. Layout::Fill gives each large piece a segment of its own, and packs small pieces together.
// 3. AssignOwners spreads the segments over the replicas, so that each gets about equal traffic.
//
// Terms:
// - A *table* is an embedding table or an output layer.
// - A *statistic* is a buffer such as a running mean, which no optimizer trains.
// - Values are sent quantized, in *blocks* of 128 (update_code::kBlock) that share one scale. A
//   partial block is padded, so pieces of whole blocks waste nothing.
// - A piece has three positions: `offset` in its tensor, `flat_first` in the concatenation of all
//   tensors (the *flattened model*), and `first` in its segment. `stride` is the distance between
//   its rows in the tensor. `piece_refs_` lists all pieces in the order of the flattened model.
#include "client/src/sync/global/format/layout.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <optional>
#include <utility>

#include "cuda/arithmetic/update_code.h"

namespace weightmesh::client::global {
namespace {

// Each owner gets about this many segments, so that its link carries one while it reduces another.
// With more, the segments get too small for their headers and for the orthogonalization.
constexpr uint64_t kSegmentsPerOwner = 4;
// Segment sizes in parameters. A segment is smaller than kSegmentSizeWanted only if some owner
// would otherwise get none. Below kSegmentSizeMin the headers would outweigh the values.
constexpr uint64_t kSegmentSizeWanted = 4096;
constexpr uint64_t kSegmentSizeMin = 1024;
// A run that starts with fewer replicas is laid out for this many, because more may join.
constexpr uint64_t kOwnersMin = 4;
// A tensor is a matrix if its sides differ by at most this factor, and are at least
// kMatrixExtentMin long. A longer one is an embedding table, an output layer or a low-rank adapter.
constexpr uint64_t kMatrixAspectMax = 16;
constexpr uint64_t kMatrixExtentMin = 8;

// Segments are compared by their size on the network with this many bits per value, which is the
// usual format.
constexpr uint32_t kSizingBits = 2;

uint64_t DivideRoundingUp(uint64_t total, uint64_t part) { return (total + part - 1) / part; }

// How many tiles a matrix has in each direction.
struct TileCounts {
  uint64_t across = 1;
  uint64_t down = 1;
};

// Chooses the grid of tiles with at most `size_max` values each. It tries every number of tiles
// across, and takes the cheapest grid. The cost is the number of tiles, plus 5 % if their sides are
// 2:1 and 20 % if they are 4:1. It is 10 % lower if their width is a whole number of blocks,
// because no block is then split between two rows.
TileCounts ChooseTiles(uint64_t rows, uint64_t columns, uint64_t size_max) {
  const uint64_t across_min = DivideRoundingUp(columns, size_max);
  const uint64_t across_max = DivideRoundingUp(columns, kMatrixExtentMin);
  TileCounts best = {.across = across_min};
  double best_cost = INFINITY;
  for (uint64_t across = across_min; across <= across_max; ++across) {
    const uint64_t width = DivideRoundingUp(columns, across);
    const uint64_t down = DivideRoundingUp(rows, size_max / width);
    // The logarithm of a tile's width over its height, which is 0 for a square.
    const double aspect = std::log2(static_cast<double>(width * down) / static_cast<double>(rows));
    const double discount = width % update_code::kBlock == 0 ? 0.9 : 1;
    const double cost = static_cast<double>(across * down) * (1 + aspect * aspect / 20) * discount;
    if (cost < best_cost) {
      best_cost = cost;
      best = {across, down};
    }
  }
  return best;
}

// Cuts one tensor into pieces of at most `size_max` parameters.
std::vector<Piece> CutIntoPieces(const TensorShape& tensor, uint64_t size_max) {
  // A statistic travels in fp32, so fewer of its values make a segment's worth of bytes.
  if (tensor.is_statistic)
    size_max = std::max<uint64_t>(size_max * kSizingBits / 32, update_code::kBlock);
  // The tensor is viewed in two dimensions: its first one, and all others together.
  uint64_t rows = tensor.rows;
  uint64_t columns = tensor.parameters / rows;
  // A shard of a tensor is judged by the shape of the whole tensor. `whole` holds those rows and
  // columns, and is zero if the tensor is no shard.
  const uint64_t whole_rows = std::max(rows, tensor.whole[0]);
  const uint64_t whole_columns = std::max(columns, tensor.whole[1]);
  const auto [shorter, longer] = std::minmax({whole_rows, whole_columns});
  const bool is_matrix =
      !tensor.is_statistic && shorter >= kMatrixExtentMin && longer <= kMatrixAspectMax * shorter;
  if (!is_matrix) {  // it is cut like one long row
    columns *= rows;
    rows = 1;
  }
  const auto [across, down] = is_matrix ? ChooseTiles(rows, columns, size_max)
                                        : TileCounts{.across = DivideRoundingUp(columns, size_max)};
  uint64_t width = DivideRoundingUp(columns, across);
  // A range is rounded up to whole quantization blocks.
  if (!is_matrix) width = DivideRoundingUp(width, update_code::kBlock) * update_code::kBlock;
  // A band is one row of tiles. A table may be cut into tiles, too, but its pieces never get
  // `is_matrix`, which would let the owner orthogonalize them as a whole.
  std::vector<Piece> pieces;
  for (uint64_t band = 0; band < down; ++band) {
    const uint64_t top = rows * band / down;
    for (uint64_t left = 0; left < columns; left += width) {
      pieces.push_back({.offset = top * columns + left,
                        .stride = columns,
                        .rows = static_cast<uint32_t>(rows * (band + 1) / down - top),
                        .columns = static_cast<uint32_t>(std::min(width, columns - left)),
                        .is_matrix = is_matrix && !tensor.is_table,
                        .is_statistic = tensor.is_statistic});
      // The owner treats a table row by row, so it needs the length of the rows in this piece. A
      // tile has its own width, and a range has the table's.
      if (tensor.is_table && shorter >= kMatrixExtentMin)
        pieces.back().table_columns =
            is_matrix ? pieces.back().columns : tensor.parameters / tensor.rows;
    }
  }
  return pieces;
}

// The serialized size of all segments of the owner that would get the most.
uint64_t BusiestOwnersBytes(const Layout& layout, uint64_t replicas) {
  std::vector<uint64_t> ids(replicas);
  std::iota(ids.begin(), ids.end(), 0);
  const std::vector<uint64_t> owners = AssignOwners(layout, ids);
  std::vector<uint64_t> loads(replicas);
  for (uint32_t k = 0; k < layout.count(); ++k)
    loads[owners[k]] += layout.segments[k].CodeBytes(kSizingBits);
  return std::ranges::max(loads);
}

}  // namespace

// Returns the whole rows within the piece, as the index of their first value, their number and
// their length. A tile consists of whole rows. A range of a table may begin and end in the middle
// of a row, and those partial rows are left out. Any other piece has no rows.
Piece::Rows Piece::Grid() const {
  // `table_columns` is the length of a table's rows within the piece, and 0 outside tables.
  if (is_matrix || table_columns == columns) return {.first = 0, .count = rows, .columns = columns};
  if (table_columns == 0) return {};
  const uint64_t skipped = DivideRoundingUp(offset, table_columns) * table_columns - offset;
  const auto begin = static_cast<uint32_t>(std::min<uint64_t>(skipped, columns));
  return {.first = begin, .count = (columns - begin) / table_columns, .columns = table_columns};
}

// The bits per value of this piece, if its segment is sent with `bits`. Statistics stay in fp32,
// and so does a piece whose floats take no more room than one block of 4 bits. 0 bits mean that no
// values are sent at all.
uint32_t Piece::BitsFor(uint32_t bits) const {
  const bool is_tiny = size() * sizeof(float) <= update_code::BlockBytes(4);
  return bits != 0 && (is_statistic || is_tiny) ? 32 : bits;
}

// The segment's size on the network with `bits` per value.
uint32_t Segment::CodeBytes(uint32_t bits) const {
  uint32_t bytes = 0;
  for (const Piece& piece : pieces)
    bytes += update_code::PieceBytes(piece.BitsFor(bits), piece.size());
  return bytes;
}

// Chooses a segment size that gives each replica several segments, and cuts the model to that size.
Layout::Layout(std::span<const TensorShape> tensors, uint32_t replicas) {
  for (const TensorShape& tensor : tensors) parameters += tensor.parameters;
  const uint64_t owners = std::max<uint64_t>(replicas, kOwnersMin);
  const uint64_t owner_share = parameters / owners;
  const uint64_t size_min = std::clamp(owner_share, kSegmentSizeMin, kSegmentSizeWanted);
  // kPieceMax is the most values that the wire format allows in one piece.
  const uint64_t usual_size =
      std::clamp<uint64_t>(owner_share / kSegmentsPerOwner, size_min, update_code::kPieceMax);
  uint64_t best_size = usual_size;
  // In a small model each owner has only one or two segments, and one more doubles its traffic. So
  // this tries sizes of up to 50 % more, and takes the one that loads the busiest owner least.
  if (usual_size < kSegmentSizeWanted) {
    uint64_t best_bytes = UINT64_MAX;
    for (uint64_t size = usual_size; size <= 3 * usual_size / 2; size += usual_size / 8) {
      Fill(tensors, size);
      const uint64_t bytes = BusiestOwnersBytes(*this, owners);
      if (bytes < best_bytes) {
        best_bytes = bytes;
        best_size = size;
      }
    }
  }
  Fill(tensors, best_size);
}

// Replaces the segments with ones of at most `size_max` parameters. Pieces of up to a quarter of
// that size are packed together, and each larger one gets its own segment.
void Layout::Fill(std::span<const TensorShape> tensors, uint64_t size_max) {
  segments.clear();
  piece_refs_.clear();
  pieces = 0;
  const uint32_t bytes_max = update_code::PieceBytes(kSizingBits, size_max);
  std::optional<size_t> shared;  // the segment that collects small tensors
  uint64_t flat_first = 0;       // the index of tensor k's first value in the flattened model
  for (uint32_t k = 0; k < tensors.size(); ++k) {
    // A tensor that is tied to an earlier one has no parameters of its own.
    if (tensors[k].parameters == 0) continue;
    for (Piece piece : CutIntoPieces(tensors[k], size_max)) {
      const uint32_t bytes = update_code::PieceBytes(piece.BitsFor(kSizingBits), piece.size());
      const bool is_small = 4 * bytes <= bytes_max;
      const bool fits_shared =
          shared.has_value() && segments[*shared].CodeBytes(kSizingBits) + bytes <= bytes_max;
      if (!is_small || !fits_shared) {
        if (is_small) shared = segments.size();
        segments.emplace_back();
      }
      Segment& segment = is_small ? segments[*shared] : segments.back();
      piece.number = pieces++;
      piece.tensor = k;
      piece.flat_first = flat_first + piece.offset;
      piece.first = segment.size;
      segment.size += piece.size();
      piece_refs_.push_back({static_cast<uint32_t>(&segment - segments.data()),
                             static_cast<uint32_t>(segment.pieces.size())});
      segment.pieces.push_back(piece);
    }
    flat_first += tensors[k].parameters;
  }
  for (size_t k = 1; k < segments.size(); ++k)
    segments[k].first = segments[k - 1].first + segments[k - 1].size;
}

// Returns the pieces that may overlap a range of the flattened model. Binary search works, because
// both the first and the last values of the pieces ascend.
std::span<const Layout::PieceRef> Layout::PiecesIn(uint64_t first, uint64_t count) const {
  const auto ends_before = [&](PieceRef place) {
    return PieceAt(place).flat_first + PieceAt(place).span() <= first;
  };
  const auto begins_before_end = [&](PieceRef place) {
    return PieceAt(place).flat_first < first + count;
  };
  return {std::ranges::partition_point(piece_refs_, ends_before),
          std::ranges::partition_point(piece_refs_, begins_before_end)};
}

// The hash of a replica and a segment for rendezvous hashing, in which the lowest value is
// preferred. It is the finalizer of SplitMix64.
uint64_t Affinity(uint64_t replica, uint64_t segment) {
  uint64_t word = replica + (segment + 1) * 0x9e3779b97f4a7c15;
  word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
  word = (word ^ word >> 27) * 0x94d049bb133111eb;
  return word ^ word >> 31;
}

// Assigns the segments, largest first, by rendezvous hashing with bounded loads. So the owners get
// about equal bytes, and most segments keep their owner when a replica comes or goes.
std::vector<uint64_t> AssignOwners(const Layout& layout, std::span<const uint64_t> replicas) {
  std::vector<uint64_t> bytes;
  bytes.reserve(layout.segments.size());
  for (const Segment& segment : layout.segments) bytes.push_back(segment.CodeBytes(kSizingBits));
  const uint64_t share = std::reduce(bytes.begin(), bytes.end()) / replicas.size();
  std::vector<uint32_t> order(bytes.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, std::greater(), [&](uint32_t segment) { return bytes[segment]; });
  std::vector<uint64_t> loads(replicas.size());
  std::vector<uint64_t> owners(bytes.size());
  for (const uint32_t segment : order) {
    // The replica with the lowest rank gets the segment. A rank is the replica's load with this
    // segment, and then its hash. All loads up to 1/32 above an equal share count as the same, so
    // the hash decides among those replicas. If all would exceed that, the least loaded one wins.
    const auto rank = [&](size_t k) {
      return std::pair(std::max(loads[k] + bytes[segment], share + share / 32),
                       Affinity(replicas[k], segment));
    };
    size_t best = 0;
    for (size_t k = 1; k < replicas.size(); ++k) {
      if (rank(k) < rank(best)) best = k;
    }
    loads[best] += bytes[segment];
    owners[segment] = replicas[best];
  }
  return owners;
}

}  // namespace weightmesh::client::global
