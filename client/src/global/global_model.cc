// Steps, copies and the history of each segment.
#include "client/src/global/global_model.h"

#include <functional>
#include <utility>

#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

// An update that is so many exchanges late is lost.
constexpr size_t kHistoryMax = 64;
// The codes that are kept, in bytes for each parameter. Beyond the first number a copy is cheaper.
constexpr double kHistoryBytesMax = 4;
constexpr double kOwnersHistoryBytes = 1.1;
constexpr double kOthersHistoryBytes = 0.52;   // one step of 2 or 4 bits
constexpr double kFreeHistoryBytes = 8 << 20;  // for the whole model

}  // namespace

GlobalModel::GlobalModel(const Layout* layout)
    : layout_(*layout),
      values_(layout->parameters),
      notes_(layout->pieces),
      segments_(layout->count()) {}

std::span<float> GlobalModel::ValuesOf(uint32_t segment) {
  return values().subspan(layout_.segments[segment].first, layout_.segments[segment].size);
}

void GlobalModel::Found(uint64_t step) {
  for (uint32_t k = 0; k < layout_.count(); ++k) segments_[k] = {{1, HashOf(ValuesOf(k)), step}};
  changes_.clear();
}

void GlobalModel::Yield() {
  for (State& state : segments_) state = {{.id = state.is_rounded ? 0 : state.version.id}};
  changes_.clear();
}

void GlobalModel::Forget() { std::ranges::fill(segments_, State{}); }

std::optional<size_t> GlobalModel::StepsSince(uint32_t segment, uint64_t id) const {
  const State& state = segments_[segment];
  if (state.version.id == id) return 0;
  for (size_t count = 1; count <= state.history.size(); ++count) {
    if (state.history[state.history.size() - count].version.id == id) return count;
  }
  return std::nullopt;
}

bool GlobalModel::Lacks(const Message& update) const {
  const std::optional<size_t> count = StepsSince(update.segment, update.version.id);
  const auto newest = HistoryOf(update.segment).rbegin();
  const auto has_it = [&](const Message& step) {
    return std::ranges::any_of(update.tags, [&](Tag tag) { return step.Has(tag); });
  };
  return count.has_value() && std::none_of(newest, newest + static_cast<ptrdiff_t>(*count), has_it);
}

void GlobalModel::AddStep(const Message& step, bool is_owner) {
  const Segment& segment = layout_.segments[step.segment];
  const std::vector<PieceCode> codes = PiecesOf(segment, *step.code);
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    BestCodeKernels().add_step(codes[k].data, piece.size(), piece.is_statistic,
                               &values_[segment.first + piece.first]);
    notes_[piece.number] = codes[k].note();
  }
  State& state = segments_[step.segment];
  state.version = After(step);
  state.meeting = step.meeting;
  state.history.push_back(step);
  if (state.history.size() > kHistoryMax) state.history.pop_front();
  const double least = is_owner ? kOwnersHistoryBytes : kOthersHistoryBytes;
  double room = kMessageHeaderBytesMax +
                segment.size * std::clamp(kFreeHistoryBytes / static_cast<double>(values_.size()),
                                          least, kHistoryBytesMax);
  for (auto kept = state.history.rbegin(); kept != state.history.rend() && kept->code; ++kept) {
    room -= static_cast<double>(kept->code->size());
    if (room < 0) kept->code.reset();
  }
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
  if (!merges && state.version.training != 0) Owe(copy.segment, EncodeSegment(segment, moves, 32));
  changes_[copy.segment].is_exact = false;
  changes_[copy.segment].has_merge |= merges;
  state = {copy.version, {}, copy.meeting, copy.Is(Message::kMayRound)};
}

void GlobalModel::Adopt(uint32_t segment) {
  const Version before = VersionOf(segment);
  segments_[segment] = {{before.training, HashOf(ValuesOf(segment)), before.step}};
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
