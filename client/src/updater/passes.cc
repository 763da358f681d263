// Translates work on segments of the global model into the per-piece descriptors that a Coder runs
// on the trainer's weights (passes.h). Before a run it tells the trainer which ranges will be read
// or written, so that Python can refresh its float32 copies of just those.
#include "client/src/updater/passes.h"

#include <cstring>

#include "client/src/weights/code_kernels.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The whole model is copied in batches of this many segments. Larger batches take more memory for
// their codes, and smaller ones more calls of the coder.
constexpr uint32_t kBatchSegments = 16;
// One call of `touch` costs the trainer more than reading one part in this many of the model. So
// reads with a smaller gap, such as the biases between two matrices, are joined.
constexpr uint64_t kTouchGapShare = 1024;

}  // namespace

update_code::Tile Passes::TileOf(const Piece& piece, Ranges* touched) const {
  touched->emplace_back(piece.flat_first, piece.flat_first + piece.span());
  const bool has_gaps = piece.columns != piece.stride;
  return {weights_.data[piece.tensor] + piece.offset, piece.stride,
          has_gaps ? piece.columns : piece.size(), piece.size(), piece.is_statistic ? 1U : 0U};
}

void Passes::Apply(uint32_t segment, const Change& change, const UpdateMonitor& watch,
                   const std::function<bool(const Piece&)>& is_held) {
  const Segment& shape = model_.layout().segments[segment];
  WEIGHTMESH_INVARIANT(change.steps.size() <= update_code::kStepsAtOnce);
  std::vector<std::vector<PieceCode>> steps;
  for (const SharedCode& step : change.steps)
    steps.push_back(PiecesOf(shape, *kept_.emplace_back(step)));
  std::vector<PieceCode> own;
  if (change.own != nullptr) own = PiecesOf(shape, *kept_.emplace_back(change.own));
  for (size_t k = 0; k < shape.pieces.size(); ++k) {
    const Piece& piece = shape.pieces[k];
    const std::span<float> global = model_.ValuesOf(segment).subspan(piece.first, piece.size());
    if (is_held != nullptr && is_held(piece)) {
      access_.coder->Invalidate(global);
      continue;
    }
    const auto [low, high] = watch.BoundsOf(piece.number);
    applies_.push_back({TileOf(piece, &written_),
                        global.data(),
                        change.is_exact ? 1U : 0U,
                        0,
                        {},
                        own.empty() ? nullptr : own[k].data,
                        low,
                        high});
    update_code::ApplyPass& pass = applies_.back();
    for (const std::vector<PieceCode>& step : steps) pass.steps[pass.step_count++] = step[k].data;
  }
}

void Passes::Replace(uint32_t segment, SharedCode values) {
  const Segment& shape = model_.layout().segments[segment];
  const std::vector<PieceCode> codes = PiecesOf(shape, *kept_.emplace_back(std::move(values)));
  for (size_t k = 0; k < codes.size(); ++k) {
    applies_.push_back(
        {TileOf(shape.pieces[k], &written_), nullptr, 0, 1, {codes[k].data}, nullptr, 0, 0});
  }
  access_.coder->Invalidate(model_.ValuesOf(segment));
}

void Passes::Encode(uint32_t segment, Code* code, bool is_update) {
  uint8_t* next = code->data();
  for (const Piece& piece : model_.layout().segments[segment].pieces) {
    const float* const global =
        is_update && !piece.is_statistic ? &model_.ValuesOf(segment)[piece.first] : nullptr;
    encodes_.push_back({TileOf(piece, &read_), global, next, next[0]});
    next += update_code::PieceBytes(next[0], piece.size());
  }
}

void Passes::Touch(Ranges ranges, bool writes) const {
  if (access_.touch == nullptr) return;
  std::ranges::sort(ranges);
  const uint64_t gap = writes ? 0 : model_.layout().parameters / kTouchGapShare;
  for (size_t k = 0; k < ranges.size();) {
    auto [first, end] = ranges[k];
    for (; k < ranges.size() && ranges[k].first <= end + gap; ++k)
      end = std::max(end, ranges[k].second);
    access_.touch(first, end - first, writes);
  }
}

Status Passes::Run() {
  if (applies_.empty() && encodes_.empty()) return {};
  Status status;
  RunUnlocked([&] {
    read_.insert(read_.end(), written_.begin(), written_.end());
    Touch(std::exchange(read_, {}), /*writes=*/false);
    Touch(std::exchange(written_, {}), /*writes=*/true);
    measures_.resize(encodes_.size());
    status = access_.coder->Run(weights_, std::exchange(applies_, {}), std::exchange(encodes_, {}),
                                measures_);
    kept_.clear();
  });
  return status;
}

Status Passes::Sample(std::span<const Piece* const> pieces,
                      std::vector<std::vector<float>>* samples) {
  samples->clear();
  if (pieces.empty()) return {};
  WEIGHTMESH_INVARIANT(applies_.empty() && encodes_.empty());
  std::vector<Code> codes(pieces.size());
  for (const Piece* piece : pieces) {
    Piece head = *piece;
    head.stride = head.columns = std::min(
        piece->columns != piece->stride ? piece->columns : piece->size(), update_code::kBlock);
    head.rows = 1;
    Code& code = codes[samples->size()];
    samples->emplace_back(head.size());
    AddPiece(head, 32, 0, 0, &code);
    encodes_.push_back({TileOf(head, &read_), nullptr, code.data(), 32});
  }
  Status status = Run();
  for (size_t k = 0; k < codes.size(); ++k)
    BestCodeKernels().decode(codes[k].data(), (*samples)[k].size(), (*samples)[k].data());
  return status;
}

Status Passes::ReadAll(std::span<float> values) {
  const Layout& layout = model_.layout();
  for (uint32_t first = 0; first < layout.count(); first += kBatchSegments) {
    std::vector<Code> codes(std::min(kBatchSegments, layout.count() - first));
    for (uint32_t k = 0; k < codes.size(); ++k) {
      for (const Piece& piece : layout.segments[first + k].pieces)
        AddPiece(piece, 32, 0, 0, &codes[k]);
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
