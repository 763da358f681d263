// Turns the sync protocol's work on the trainer's weights into descriptors (*passes*) that a Coder
// runs in one batch, on the CPU or the GPU. Apply, Replace and Encode only queue passes, and Run
// executes them. Before that, it tells the trainer which ranges will be read or written (`touch`),
// so that Python can refresh its float32 copies of just those.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *piece* is the part of one tensor that lies in one segment.
// - A *code* is a segment's values in the quantized form in which they are sent.
//
// The queue is `applies_` (passes that write x) and `encodes_` (passes that read it). `written_`
// and `read_` hold their ranges in the concatenation of all tensors, and `kept_` keeps alive the
// codes that they point into. Run empties all five, and leaves the norm and the extremes of each
// encoded piece in `measures_`. `weights_` has the addresses of the trainer's tensors, and
// `access_` has the Coder and the `touch` callback.
#include "client/src/sync/global/updater/passes.h"

#include <cstring>

#include "client/src/kernels/code_kernels.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The whole model is copied in batches of this many segments. Larger batches take more memory for
// their codes, and smaller ones more calls of the coder.
constexpr uint32_t kBatchSegments = 16;
// One call of `touch` costs the trainer more than reading 1/1024 of the model. So reads with a
// smaller gap, such as the biases between two matrices, are joined.
constexpr uint64_t kTouchGapShare = 1024;

}  // namespace

// Describes where a piece lies in the trainer's memory, and adds its range to `touched`. A piece
// without gaps between its rows is described as one long row.
update_code::Tile Passes::TileOf(const Piece& piece, Ranges* touched) const {
  touched->emplace_back(piece.flat_first, piece.flat_first + piece.span());
  const bool has_gaps = piece.columns != piece.stride;
  return {.weights = weights_.data[piece.tensor] + piece.offset,
          .stride = piece.stride,
          .columns = has_gaps ? piece.columns : piece.size(),
          .count = piece.size(),
          .is_statistic = piece.is_statistic ? 1U : 0U};
}

// Queues x += outer steps - own update for each piece. A piece is *held* while it has weights that
// the script has just loaded, and then gets no pass. A GPU keeps its own copy of g, to which the
// same pass adds the steps. So for a held piece, that copy must be marked as stale.
void Passes::Apply(uint32_t segment, const Change& change, const UpdateMonitor& monitor,
                   const std::function<bool(const Piece&)>& is_held) {
  const Segment& shape = model_.layout().segments[segment];
  WEIGHTMESH_INVARIANT(change.steps.size() <= update_code::kStepsAtOnce);
  std::vector<std::vector<PieceCode>> steps;
  for (const SharedCode& step : change.steps) {
    kept_.push_back(step);
    steps.push_back(PiecesOf(shape, *step));
  }
  std::vector<PieceCode> own;
  if (change.own != nullptr) {
    kept_.push_back(change.own);
    own = PiecesOf(shape, *change.own);
  }
  for (size_t k = 0; k < shape.pieces.size(); ++k) {
    const Piece& piece = shape.pieces[k];
    const std::span<float> global = model_.ValuesOf(segment).subspan(piece.first, piece.size());
    if (is_held != nullptr && is_held(piece)) {
      access_.coder->Invalidate(global);
      continue;
    }
    // If the script clamps these weights, the pass keeps them within the same bounds. `is_exact`
    // says that g has changed by exactly these steps, so that the GPU's copy can follow by adding
    // them.
    const auto [low, high] = monitor.BoundsOf(piece.number);
    applies_.push_back({.tile = TileOf(piece, &written_),
                        .global = global.data(),
                        .moves_global = change.is_exact ? 1U : 0U,
                        .step_count = 0,
                        .steps = {},
                        .own = own.empty() ? nullptr : own[k].data,
                        .low = low,
                        .high = high});
    update_code::ApplyPass& pass = applies_.back();
    for (const std::vector<PieceCode>& step : steps) pass.steps[pass.step_count++] = step[k].data;
  }
}

// Queues x = `values`. A pass without `global` overwrites x with its one step.
void Passes::Replace(uint32_t segment, SharedCode values) {
  const Segment& shape = model_.layout().segments[segment];
  const std::vector<PieceCode> codes = PiecesOf(shape, *values);
  kept_.push_back(std::move(values));
  for (size_t k = 0; k < codes.size(); ++k) {
    applies_.push_back({.tile = TileOf(shape.pieces[k], &written_),
                        .global = nullptr,
                        .moves_global = 0,
                        .step_count = 1,
                        .steps = {codes[k].data},
                        .own = nullptr,
                        .low = 0,
                        .high = 0});
  }
  access_.coder->Invalidate(model_.ValuesOf(segment));
}

// Queues the encoding of x - g into `code`, which already has its pieces' headers. Without
// `is_update`, and for buffers such as running means, x itself is encoded.
void Passes::Encode(uint32_t segment, Code* code, bool is_update) {
  uint8_t* next = code->data();
  for (const Piece& piece : model_.layout().segments[segment].pieces) {
    const float* const global =
        is_update && !piece.is_statistic ? &model_.ValuesOf(segment)[piece.first] : nullptr;
    const uint32_t bits = next[0];  // the first byte of the piece's header
    encodes_.push_back({TileOf(piece, &read_), global, next, bits});
    next += update_code::PieceBytes(bits, piece.size());
  }
}

// Reports the ranges to the trainer, and joins those that overlap or lie close together.
void Passes::Touch(Ranges ranges, bool writes) const {
  if (access_.touch == nullptr) return;
  std::ranges::sort(ranges);
  // Written ranges are joined only if they touch, so that no other weights count as changed.
  const uint64_t gap = writes ? 0 : model_.layout().parameters / kTouchGapShare;
  for (size_t k = 0; k < ranges.size();) {
    auto [first, end] = ranges[k];
    for (; k < ranges.size() && ranges[k].first <= end + gap; ++k)
      end = std::max(end, ranges[k].second);
    access_.touch(first, end - first, writes);
  }
}

// Runs all queued passes. The protocol's lock is released meanwhile, so that the network goes on.
Status Passes::Run() {
  if (applies_.empty() && encodes_.empty()) return {};
  Status status;
  RunUnlocked([&] {
    read_.append_range(written_);  // a write also reads
    Touch(std::exchange(read_, {}), /*writes=*/false);
    Touch(std::exchange(written_, {}), /*writes=*/true);
    measures_.resize(encodes_.size());
    status = access_.coder->Run(weights_, std::exchange(applies_, {}), std::exchange(encodes_, {}),
                                measures_);
    kept_.clear();
  });
  return status;
}

// Reads the first values of x in each piece: at most one quantization block, from its first row.
Status Passes::Sample(std::span<const Piece* const> pieces,
                      std::vector<std::vector<float>>* samples) {
  samples->clear();
  if (pieces.empty()) return {};
  WEIGHTMESH_INVARIANT(applies_.empty() && encodes_.empty());
  std::vector<Code> codes(pieces.size());
  for (const Piece* piece : pieces) {
    Piece head = *piece;
    const uint32_t contiguous = piece->columns != piece->stride ? piece->columns : piece->size();
    head.columns = std::min(contiguous, update_code::kBlock);
    head.stride = head.columns;
    head.rows = 1;
    Code& code = codes[samples->size()];
    samples->emplace_back(head.size());
    // Makes room for the values in 32 bits. A pass without `global` encodes x itself.
    AddPiece(head, /*bits=*/32, /*flags=*/0, /*scalar=*/0, &code);
    encodes_.push_back({TileOf(head, &read_), nullptr, code.data(), 32});
  }
  Status status = Run();
  for (size_t k = 0; k < codes.size(); ++k)
    BestCodeKernels().decode(codes[k].data(), (*samples)[k].size(), (*samples)[k].data());
  return status;
}

// Copies all of x into `values`. It encodes with 32 bits, which is exact and works for any device.
Status Passes::ReadAll(std::span<float> values) {
  const Layout& layout = model_.layout();
  for (uint32_t first = 0; first < layout.count(); first += kBatchSegments) {
    std::vector<Code> codes(std::min(kBatchSegments, layout.count() - first));
    for (uint32_t k = 0; k < codes.size(); ++k) {
      for (const Piece& piece : layout.segments[first + k].pieces)
        AddPiece(piece, /*bits=*/32, /*flags=*/0, /*scalar=*/0, &codes[k]);
      Encode(first + k, &codes[k], /*is_update=*/false);
    }
    if (Status status = Run(); !status.ok()) return status;
    for (uint32_t k = 0; k < codes.size(); ++k) {
      const Segment& segment = layout.segments[first + k];
      std::ranges::copy(DecodeSegment(segment, codes[k]), &values[segment.first]);
    }
  }
  return {};
}

// Overwrites x with `values`, in the segments for which `is_due` is true.
Status Passes::ReplaceAll(std::span<const float> values,
                          const std::function<bool(uint32_t)>& is_due) {
  const Layout& layout = model_.layout();
  Status status;
  for (uint32_t k = 0; status.ok() && k < layout.count(); ++k) {
    const Segment& segment = layout.segments[k];
    if (is_due == nullptr || is_due(k))
      Replace(k, EncodeSegment(segment, values.subspan(segment.first, segment.size), 32));
    if ((k + 1) % kBatchSegments == 0 || k + 1 == layout.count()) status = Run();
  }
  return status;
}

}  // namespace weightmesh::client::global
