// Cuts a model's tensors into the segments of the global model, and assigns the segments to owners
// (layout.h). Both results are deterministic, because every replica computes them by itself.
#include "client/src/global/layout.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <optional>
#include <utility>

#include "proto/update_code.h"

namespace weightmesh::client::global {
namespace {

// Each owner gets about this many segments, so that its link carries one while it reduces another.
// With more, the segments get too small for their headers and for the orthogonalization.
constexpr uint64_t kSegmentsOfOwner = 4;
// In parameters. Segments are smaller than the first size only to give each owner one, and never
// smaller than the second, below which the headers would outweigh the values.
constexpr uint64_t kSegmentSizeWanted = 4096;
constexpr uint64_t kSegmentSizeMin = 1024;
// A run that starts with fewer replicas is laid out for this many, because more may join.
constexpr uint64_t kOwnersMin = 4;
// A tensor is a matrix if its sides differ by at most this factor, and are at least
// kMatrixExtentMin long. A longer one is an embedding table, an output layer or a low-rank adapter.
constexpr uint64_t kMatrixAspectMax = 16;
constexpr uint64_t kMatrixExtentMin = 8;

uint64_t PartsOf(uint64_t whole, uint64_t most) { return (whole + most - 1) / most; }

// Cuts one tensor into pieces of at most `most` parameters.
std::vector<Piece> Cut(const TensorShape& tensor, uint64_t most) {
  uint64_t rows = tensor.rows;
  uint64_t columns = tensor.parameters / rows;
  const auto [shorter, longer] =
      std::minmax({std::max(rows, tensor.whole[0]), std::max(columns, tensor.whole[1])});
  const bool is_matrix =
      !tensor.is_statistic && shorter >= kMatrixExtentMin && longer <= kMatrixAspectMax * shorter;
  if (!is_matrix) columns *= std::exchange(rows, 1);
  // Chooses the grid with the fewest tiles. Tiles that are far from square cost extra, and a width
  // of whole quantization blocks gets a discount of 10 %.
  uint64_t across = PartsOf(columns, most);
  uint64_t down = 1;
  double least = INFINITY;
  for (uint64_t parts = across; is_matrix && parts <= PartsOf(columns, kMatrixExtentMin); ++parts) {
    const uint64_t width = PartsOf(columns, parts);
    const uint64_t bands = PartsOf(rows, most / width);
    const double aspect = std::log2(static_cast<double>(width * bands) / static_cast<double>(rows));
    const double cost = static_cast<double>(parts * bands) * (1 + aspect * aspect / 20) *
                        (width % update_code::kBlock == 0 ? 0.9 : 1);
    if (cost < least) least = cost, across = parts, down = bands;
  }
  std::vector<Piece> pieces;
  const uint64_t width =
      is_matrix ? PartsOf(columns, across)
                : PartsOf(PartsOf(columns, across), update_code::kBlock) * update_code::kBlock;
  for (uint64_t band = 0; band < down; ++band) {
    const uint64_t top = rows * band / down;
    for (uint64_t left = 0; left < columns; left += width) {
      pieces.push_back({.offset = top * columns + left,
                        .stride = columns,
                        .rows = static_cast<uint32_t>(rows * (band + 1) / down - top),
                        .columns = static_cast<uint32_t>(std::min(width, columns - left)),
                        .is_matrix = is_matrix && !tensor.is_table,
                        .is_statistic = tensor.is_statistic});
      if (tensor.is_table && shorter >= kMatrixExtentMin)
        pieces.back().table_columns =
            is_matrix ? pieces.back().columns : tensor.parameters / tensor.rows;
    }
  }
  return pieces;
}

uint64_t BusiestOwnersBytes(const Layout& layout, uint64_t replicas) {
  std::vector<uint64_t> ids(replicas);
  std::iota(ids.begin(), ids.end(), 0);
  const std::vector<uint64_t> owners = AssignOwners(layout, ids);
  std::vector<uint64_t> loads(replicas);
  for (uint32_t k = 0; k < layout.count(); ++k) loads[owners[k]] += layout.segments[k].CodeBytes(2);
  return std::ranges::max(loads);
}

}  // namespace

Piece::Rows Piece::Grid() const {
  if (is_matrix || table_columns == columns) return {0, rows, columns};
  if (table_columns == 0) return {};
  const uint64_t skipped = PartsOf(offset, table_columns) * table_columns - offset;
  const auto begin = static_cast<uint32_t>(std::min<uint64_t>(skipped, columns));
  return {begin, (columns - begin) / table_columns, table_columns};
}

uint32_t Piece::BitsFor(uint32_t bits) const {
  const bool is_tiny = size() * sizeof(float) <= update_code::BlockBytes(4);
  return bits != 0 && (is_statistic || is_tiny) ? 32 : bits;
}

uint32_t Segment::CodeBytes(uint32_t bits) const {
  uint32_t bytes = 0;
  for (const Piece& piece : pieces)
    bytes += update_code::PieceBytes(piece.BitsFor(bits), piece.size());
  return bytes;
}

Layout::Layout(std::span<const TensorShape> tensors, uint32_t replicas) {
  for (const TensorShape& tensor : tensors) parameters += tensor.parameters;
  const uint64_t share = parameters / std::max<uint64_t>(replicas, kOwnersMin);
  const uint64_t most = std::clamp<uint64_t>(share / kSegmentsOfOwner,
                                             std::clamp(share, kSegmentSizeMin, kSegmentSizeWanted),
                                             update_code::kPieceMax);
  // If each owner has only one or two segments, one more doubles its traffic. So a small model
  // tries several sizes, and takes the one that loads the busiest owner least.
  uint64_t best = most;
  uint64_t least = UINT64_MAX;
  for (uint64_t size = most; most < kSegmentSizeWanted && size <= 3 * most / 2; size += most / 8) {
    Fill(tensors, size);
    const uint64_t bytes = BusiestOwnersBytes(*this, std::max<uint64_t>(replicas, kOwnersMin));
    if (bytes < least) least = bytes, best = size;
  }
  Fill(tensors, best);
}

void Layout::Fill(std::span<const TensorShape> tensors, uint64_t most) {
  segments.clear();
  piece_refs_.clear();
  pieces = 0;
  const uint32_t bytes_max = update_code::PieceBytes(2, most);
  std::optional<size_t> shared;  // the segment that collects small tensors
  uint64_t flat_first = 0;
  for (uint32_t k = 0; k < tensors.size(); flat_first += tensors[k++].parameters) {
    if (tensors[k].parameters == 0) continue;
    for (Piece piece : Cut(tensors[k], most)) {
      const uint32_t bytes = update_code::PieceBytes(piece.BitsFor(2), piece.size());
      const bool is_small = 4 * bytes <= bytes_max;
      if (!is_small || !shared.has_value() || segments[*shared].CodeBytes(2) + bytes > bytes_max) {
        if (is_small) shared = segments.size();
        segments.emplace_back();
      }
      Segment& segment = is_small ? segments[*shared] : segments.back();
      piece.number = pieces++;
      piece.tensor = k;
      piece.flat_first = flat_first + piece.offset;
      piece.first = std::exchange(segment.size, segment.size + piece.size());
      piece_refs_.push_back({static_cast<uint32_t>(&segment - segments.data()),
                             static_cast<uint32_t>(segment.pieces.size())});
      segment.pieces.push_back(piece);
    }
  }
  for (size_t k = 1; k < segments.size(); ++k)
    segments[k].first = segments[k - 1].first + segments[k - 1].size;
}

// Binary search works, because both the first and the last values of the pieces ascend.
std::span<const Layout::PieceRef> Layout::PiecesIn(uint64_t first, uint64_t count) const {
  const auto ends_before = [&](PieceRef place) {
    return PieceAt(place).flat_first + PieceAt(place).span() <= first;
  };
  const auto begins_in_time = [&](PieceRef place) {
    return PieceAt(place).flat_first < first + count;
  };
  return {std::ranges::partition_point(piece_refs_, ends_before),
          std::ranges::partition_point(piece_refs_, begins_in_time)};
}

// The finalizer of SplitMix64.
uint64_t Affinity(uint64_t replica, uint64_t segment) {
  uint64_t word = replica + (segment + 1) * 0x9e3779b97f4a7c15;
  word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
  word = (word ^ word >> 27) * 0x94d049bb133111eb;
  return word ^ word >> 31;
}

std::vector<uint64_t> AssignOwners(const Layout& layout, std::span<const uint64_t> replicas) {
  std::vector<uint64_t> bytes;
  for (const Segment& segment : layout.segments) bytes.push_back(segment.CodeBytes(2));
  const uint64_t share = std::reduce(bytes.begin(), bytes.end()) / replicas.size();
  std::vector<uint32_t> order(bytes.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, std::greater(), [&](uint32_t segment) { return bytes[segment]; });
  std::vector<uint64_t> loads(replicas.size());
  std::vector<uint64_t> owners(bytes.size());
  for (const uint32_t segment : order) {
    // Among the replicas that stay within 1/32 of an equal share, only the hash decides.
    const auto rank = [&](size_t k) {
      return std::pair(std::max(loads[k] + bytes[segment], share + share / 32),
                       Affinity(replicas[k], segment));
    };
    size_t best = 0;
    for (size_t k = 1; k < replicas.size(); ++k) best = rank(k) < rank(best) ? k : best;
    loads[best] += bytes[segment];
    owners[segment] = replicas[best];
  }
  return owners;
}

}  // namespace weightmesh::client::global
