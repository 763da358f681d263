// Steps, copies and the history of each segment.
#include "client/src/global/global_model.h"

#include <cmath>
#include <functional>
#include <utility>

#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

// The codes that are kept, in bytes for each parameter. Beyond the first number a copy is cheaper.
constexpr double kHistoryBytesMax = 4;
constexpr double kOwnersHistoryBytes = 1.1;
constexpr double kOthersHistoryBytes = 0.52;   // one step of 2 or 4 bits
constexpr double kFreeHistoryBytes = 8 << 20;  // for the whole model

}  // namespace

GlobalModel::GlobalModel(const Layout* layout)
    : layout_(*layout), values_(layout->parameters), segments_(layout->count()) {
  for (uint32_t k = 0; k < layout_.count(); ++k)
    segments_[k].record.pieces.resize(layout_.segments[k].pieces.size());
}

std::span<float> GlobalModel::ValuesOf(uint32_t segment) {
  return values().subspan(layout_.segments[segment].first, layout_.segments[segment].size);
}

void GlobalModel::Read(Layout::Place place, uint64_t first, std::span<float> to) const {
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
    Record& record = segments_[k].record;
    record.origin = HashOf(ValuesOf(k));
    record.version = {1, record.origin, step};
  }
  changes_.clear();
}

void GlobalModel::Yield() {
  for (State& state : segments_) {
    state.record.version = {.id = state.is_rounded ? 0 : state.record.version.id};
    state = {std::move(state.record)};
  }
  changes_.clear();
}

// The peaks stay, because a run that is founded again does not become fine-tuning.
void GlobalModel::Forget() {
  for (State& state : segments_) {
    state = {{.version = {}, .pieces = std::move(state.record.pieces)}};
    for (Record::Piece& piece : state.record.pieces) piece.reset_at = 0;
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

void GlobalModel::AddStep(const Message& step, bool is_owner) {
  const Segment& segment = layout_.segments[step.segment];
  State& state = segments_[step.segment];
  Record& record = state.record;
  if (state.earlier.size() == kStepsRemembered) state.earlier.erase(state.earlier.begin());
  state.earlier.push_back(std::exchange(record.version, After(step)));
  record.meeting = step.meeting;
  record.Add(step.tags);
  const std::vector<PieceCode> codes = PiecesOf(segment, *step.code);
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    BestCodeKernels().add_step(codes[k].data, piece.size(), piece.is_statistic,
                               &values_[segment.first + piece.first]);
    if (std::isfinite(codes[k].note())) record.pieces[k].peak = codes[k].note();
    if ((codes[k].flags() & kReset) != 0) record.pieces[k].reset_at = record.version.training;
  }
  state.steps.push_back(step);
  const double least = is_owner ? kOwnersHistoryBytes : kOthersHistoryBytes;
  double room = kMessageHeaderBytesMax +
                segment.size * std::clamp(kFreeHistoryBytes / static_cast<double>(values_.size()),
                                          least, kHistoryBytesMax);
  auto kept = state.steps.end();
  while (kept != state.steps.begin() && (room -= static_cast<double>(kept[-1].code->size())) >= 0)
    --kept;
  state.steps.erase(state.steps.begin(), kept);
  Owe(step.segment, step.code);
}

void GlobalModel::TakeCopy(const Message& copy, bool merges) {
  const Segment& segment = layout_.segments[copy.segment];
  std::vector<float> moves = DecodeSegment(segment, *copy.code);
  const std::span<float> values = ValuesOf(copy.segment);
  for (size_t i = 0; i < moves.size(); ++i) {
    const float before = std::exchange(values[i], moves[i]);
    moves[i] -= before;
  }
  State& state = segments_[copy.segment];
  if (!merges && state.record.version.training != 0)
    Owe(copy.segment, EncodeSegment(segment, moves, 32));
  changes_[copy.segment].is_exact = false;
  changes_[copy.segment].has_merge |= merges;
  state = {.record = *copy.record, .is_rounded = copy.Is(Message::kMayRound)};
}

void GlobalModel::Adopt(uint32_t segment) {
  State& state = segments_[segment];
  state = {std::move(state.record)};
  state.record.version.id = HashOf(ValuesOf(segment));
  state.record.meeting = 0;
}

// A trainer that pauses takes no changes, so they are summed before they outgrow the model.
void GlobalModel::Owe(uint32_t segment, SharedCode step) {
  Change& change = changes_[segment];
  change.steps.push_back(std::move(step));
  const Segment& shape = layout_.segments[segment];
  size_t bytes = 0;
  for (const SharedCode& each : change.steps) bytes += each->size();
  if (change.steps.size() <= update_code::kStepsAtOnce && bytes < size_t{2} * shape.CodeBytes(32))
    return;
  std::vector<float> sum(shape.size);
  for (const SharedCode& each : change.steps) {
    std::ranges::transform(sum, DecodeSegment(shape, *each), sum.begin(), std::plus());
  }
  change.steps = {EncodeSegment(shape, sum, 32)};
  change.is_exact = false;
}

}  // namespace weightmesh::client::global
