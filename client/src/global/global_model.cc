// Applies outer steps and copies to this replica's copy of the global model (global_model.h). It
// keeps a short history of each segment's steps for peers that have missed them, and queues each
// change for the trainer's own weights.
#include "client/src/global/global_model.h"

#include <cmath>
#include <functional>
#include <utility>

#include "client/src/base/huge_pages.h"
#include "client/src/weights/code_kernels.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// How much memory the history of steps may take, in bytes per parameter. A peer that has missed
// more than the history holds needs a copy, which costs 4 bytes, so keeping more would not pay.
constexpr double kHistoryBytesMax = 4;
constexpr double kOwnersHistoryBytes = 0.8;    // three steps of 2 bits
constexpr double kOthersHistoryBytes = 0.52;   // one step of 2 or 4 bits
constexpr double kFreeHistoryBytes = 8 << 20;  // a small model may use this much in total

void AddCodes(const Segment& segment, const std::vector<PieceCode>& codes,
              std::span<float> values) {
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    BestCodeKernels().add_step(codes[k].data, piece.size(), piece.is_statistic,
                               &values[piece.first]);
  }
}

}  // namespace

GlobalModel::GlobalModel(const Layout* layout)
    : layout_(*layout),
      values_(ZerosInHugePages(layout->parameters)),
      segments_(layout->count()),
      has_moved_(layout->count()) {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    segments_[k].record.pieces.resize(layout_.segments[k].pieces.size());
    Count(k, 1);
  }
}

void GlobalModel::Count(uint32_t segment, int sign) {
  if (VersionOf(segment).training == 0) missing_ += sign;
  const Record::Piece* recorded = RecordOf(segment).pieces.data();
  for (const Piece& piece : layout_.segments[segment].pieces) {
    const int vote = recorded++->peak >= kTrainingPeak ? sign : -sign;
    if (piece.is_matrix) scratch_surplus_ += vote * int64_t{piece.size()};
  }
}

template <typename Edit>
void GlobalModel::EditRecord(uint32_t segment, const Edit& edit) {
  Count(segment, -1);
  edit(segments_[segment].record);
  Count(segment, 1);
  ProposeRegime(RegimeOf(RecordOf(segment).pieces.front().peak));
  if (!has_moved_[segment]) moved_.push_back(segment);
  has_moved_[segment] = true;
}

std::vector<uint32_t> GlobalModel::TakeChangedSegments() {
  for (const uint32_t segment : moved_) has_moved_[segment] = false;
  return std::exchange(moved_, {});
}

void GlobalModel::ForgetSteps(uint32_t segment) {
  segments_[segment].earlier.clear();
  segments_[segment].steps.clear();
  quantized_.erase(segment);
}

std::span<float> GlobalModel::ValuesOf(uint32_t segment) {
  return values().subspan(layout_.segments[segment].first, layout_.segments[segment].size);
}

void GlobalModel::Read(Layout::PieceRef place, uint64_t first, std::span<float> to) const {
  const Piece& piece = layout_.PieceAt(place);
  const float* const values = &values_[layout_.segments[place.segment].first + piece.first];
  for (uint64_t row = 0; row < piece.rows; ++row) {
    const uint64_t left = piece.flat_first + row * piece.stride;
    const uint64_t begin = std::max(left, first);
    const uint64_t end = std::min(left + piece.columns, first + to.size());
    if (begin < end)
      std::copy_n(values + row * piece.columns + (begin - left), end - begin, &to[begin - first]);
  }
}

void GlobalModel::Found(uint64_t step) {
  Forget();
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    EditRecord(k, [&](Record& record) {
      record.origin = HashOf(ValuesOf(k));
      record.version = {1, record.origin, step};
    });
  }
  changes_.clear();
}

void GlobalModel::BeginJoin() {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    Confirm(k, {.id = is_quantized(k) ? 0 : VersionOf(k).id});
    ForgetSteps(k);
  }
  changes_.clear();
  is_followed_ = false;
  regime_ = Regime::kAdaptive;
}

void GlobalModel::BeginFollowing() {
  changes_.clear();
  is_followed_ = true;
}

// The peaks stay, so that a run that is founded again is not mistaken for fine-tuning.
void GlobalModel::Forget() {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    EditRecord(k, [](Record& record) {
      record = {.version = {}, .pieces = std::move(record.pieces)};
      for (Record::Piece& piece : record.pieces) piece.reset_at = 0;
    });
    ForgetSteps(k);
  }
}

std::optional<size_t> GlobalModel::StepsSince(uint32_t segment, uint64_t id) const {
  if (VersionOf(segment).id == id) return 0;
  const std::vector<Version>& earlier = segments_[segment].earlier;
  const auto found = std::ranges::find(earlier, id, &Version::id);
  return found != earlier.end() ? std::optional<size_t>(earlier.end() - found) : std::nullopt;
}

bool GlobalModel::IsLongPast(uint32_t segment, uint64_t training) const {
  const std::vector<Version>& earlier = segments_[segment].earlier;
  return earlier.size() == kStepsRemembered && training < earlier.front().training;
}

void GlobalModel::AddStep(const StepMessage& step, bool is_owner) {
  WEIGHTMESH_INVARIANT(step.parent.id == VersionOf(step.segment).id);
  const Segment& segment = layout_.segments[step.segment];
  State& state = segments_[step.segment];
  if (state.earlier.size() == kStepsRemembered) state.earlier.erase(state.earlier.begin());
  const std::vector<PieceCode> codes = PiecesOf(segment, *step.code);
  AddCodes(segment, codes, ValuesOf(step.segment));
  EditRecord(step.segment, [&](Record& record) {
    state.earlier.push_back(std::exchange(record.version, After(step)));
    record.consensus = step.consensus;
    record.Add(step.tags);
    for (size_t k = 0; k < codes.size(); ++k) {
      if (std::isfinite(codes[k].note())) record.pieces[k].peak = codes[k].note();
      if ((codes[k].flags() & kReset) != 0) record.pieces[k].reset_at = record.version.training;
    }
  });
  state.steps.push_back(step);
  const double least = is_owner ? kOwnersHistoryBytes : kOthersHistoryBytes;
  double room = kMessageHeaderBytesMax +
                segment.size * std::clamp(kFreeHistoryBytes / static_cast<double>(values_.size()),
                                          least, kHistoryBytesMax);
  auto kept = state.steps.end();
  while (kept != state.steps.begin() && (room -= static_cast<double>(kept[-1].code->size())) >= 0)
    --kept;
  state.steps.erase(state.steps.begin(), kept);
  if (!is_followed_) return;
  QueueChange(step.segment, step.code);
  for (size_t k = 0; k < codes.size(); ++k) {
    if ((codes[k].flags() & kSpike) != 0)
      changes_[step.segment].spikes.emplace(segment.pieces[k].number, step.spike_began_at);
  }
}

void GlobalModel::SetValues(uint32_t segment, std::vector<float> values, bool moves_weights) {
  const std::span<float> own = ValuesOf(segment);
  for (size_t i = 0; i < own.size(); ++i) {
    const float before = std::exchange(own[i], values[i]);
    values[i] -= before;
  }
  if (!is_followed_) return;
  if (moves_weights) QueueChange(segment, EncodeSegment(layout_.segments[segment], values, 32));
  changes_[segment].is_exact = false;
  changes_[segment].has_merge |= !moves_weights;
}

void GlobalModel::TakeCopy(const CopyMessage& copy, bool merges) {
  SetValues(copy.segment, DecodeSegment(layout_.segments[copy.segment], *copy.code), !merges);
  EditRecord(copy.segment, [&](Record& record) { record = *copy.record; });
  ForgetSteps(copy.segment);
  if (copy.is_quantized) quantized_.insert(copy.segment);
}

// Steps are small and may overtake a copy, so those that followed the copy are added to it.
bool GlobalModel::Refine(const CopyMessage& copy) {
  const std::vector<StepMessage>& steps = StepsOf(copy.segment);
  const size_t later = StepsSince(copy.segment, copy.version().id).value_or(SIZE_MAX);
  if (copy.is_quantized || later > steps.size() || quantized_.erase(copy.segment) == 0)
    return false;
  const Segment& segment = layout_.segments[copy.segment];
  std::vector<float> values = DecodeSegment(segment, *copy.code);
  for (const StepMessage& step : std::span(steps).last(later))
    AddCodes(segment, PiecesOf(segment, *step.code), values);
  SetValues(copy.segment, std::move(values), /*moves_weights=*/true);
  return true;
}

void GlobalModel::Confirm(uint32_t segment, const Version& version) {
  EditRecord(segment, [&](Record& record) { record.version = version; });
}

void GlobalModel::AdoptQuantized(uint32_t segment) {
  EditRecord(segment, [&](Record& record) {
    record.version.id = HashOf(ValuesOf(segment));
    record.consensus = 0;
  });
  ForgetSteps(segment);
}

// A paused trainer takes no changes. They are summed before they take more memory than the segment.
void GlobalModel::QueueChange(uint32_t segment, SharedCode step) {
  Change& change = changes_[segment];
  change.steps.push_back(std::move(step));
  const Segment& shape = layout_.segments[segment];
  size_t bytes = 0;
  for (const SharedCode& each : change.steps) bytes += each->size();
  const bool is_small =
      change.steps.size() <= update_code::kStepsAtOnce && bytes <= shape.CodeBytes(32);
  if (is_small || change.steps.size() == 1) return;
  std::vector<float> sum(shape.size);
  for (const SharedCode& each : change.steps) {
    std::ranges::transform(sum, DecodeSegment(shape, *each), sum.begin(), std::plus());
  }
  change.steps = {EncodeSegment(shape, sum, 32)};
  change.is_exact = false;
}

}  // namespace weightmesh::client::global
