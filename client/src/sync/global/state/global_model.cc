// Maintains this replica's copy of the global model. It applies outer steps and copies, keeps a
// short history of each segment's steps for peers that have missed them, and queues each change for
// the trainer's own weights.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. A "step" in this file is an outer step.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *piece* is the part of one tensor that lies in one segment.
// - A *code* is a segment's values in the quantized form in which they are sent.
// - A *copy* is a message with all values of a segment, either exact or *quantized* to 8 bits.
// - A segment's *record* holds its version, and says which updates it has settled.
// - Version::training is a segment's logical clock. It counts the optimizer steps of all updates in
//   the segment, and is 0 while the segment has no values. Version::id hashes the segment's
//   history, so equal ids mean equal values.
// - A piece's *peak* is the largest change that one outer step has made to it, relative to its
//   norm. It tells training from scratch (large) from fine-tuning (small).
// - The *regime* is which of those two the run is known to be, if any.
// - A *consensus* is an exact average of all replicas, which a script requests.
//
// Call order: a replica either starts the run (Found), or joins it (BeginJoin, then TakeCopy or
// Confirm for each segment). BeginFollowing comes when x is set to g. AddStep is then the usual
// case, and TakeCopy and Refine repair a segment.
//
// State:
// - `values_` is g. For each segment, `segments_` has the record, the last kStepsRemembered
//   versions (`earlier`), and the last few `steps`, both with the newest last.
// - `changes_` has, by segment, what x still lacks of g. It is filled from BeginFollowing until
//   BeginJoin (`queues_changes_`), and the trainer erases each entry that it has applied.
// - `quantized_` lists the segments that have only 8-bit values.
// - `changed_segments_` lists the segments that TakeChangedSegments returns next, and
//   `has_changed_` keeps duplicates out of it.
#include "client/src/sync/global/state/global_model.h"

#include <cmath>
#include <functional>
#include <utility>

#include "client/src/base/huge_pages.h"
#include "client/src/kernels/code_kernels.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// How much memory the history of steps may take, in bytes per parameter. A peer that has missed
// more than the history holds needs a copy, which costs 4 bytes, so keeping more would not pay.
constexpr double kHistoryBytesMax = 4;
constexpr double kOwnersHistoryBytes = 0.8;    // three steps of 2 bits
constexpr double kOthersHistoryBytes = 0.52;   // one step of 2 or 4 bits
constexpr double kFreeHistoryBytes = 8 << 20;  // a small model may use this much in total

// Adds one step, given as the codes of its pieces, to a segment's values.
void AddCodes(const Segment& segment, const std::vector<PieceCode>& codes,
              std::span<float> values) {
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    BestCodeKernels().add_step(codes[k].data, piece.size(), piece.is_statistic,
                               &values[piece.first]);
  }
}

// Removes the oldest steps, until the codes of the rest take at most `room` bytes.
void KeepNewestSteps(double room, std::vector<StepMessage>* steps) {
  auto first_kept = steps->end();
  while (first_kept != steps->begin()) {
    room -= static_cast<double>(std::prev(first_kept)->code->size());
    if (room < 0) break;
    --first_kept;
  }
  steps->erase(steps->begin(), first_kept);
}

}  // namespace

GlobalModel::GlobalModel(const Layout* layout)
    : layout_(*layout),
      values_(ZerosInHugePages(layout->parameters)),
      segments_(layout->count()),
      has_changed_(layout->count()) {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    segments_[k].record.pieces.resize(layout_.segments[k].pieces.size());
    AddToTotals(k, 1);
  }
}

// Adds the segment to two totals (`sign` = 1), or removes it from them (-1). `missing_` counts the
// segments without values. `from_scratch_balance_` is the number of matrix weights that look like
// training from scratch, minus the number of the others.
void GlobalModel::AddToTotals(uint32_t segment, int sign) {
  if (VersionOf(segment).training == 0) missing_ += sign;
  const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
  for (size_t k = 0; k < pieces.size(); ++k) {
    const Piece& piece = pieces[k];
    // A peak of at least kTrainingPeak speaks for training from scratch, and a lower one against.
    const int vote = RecordOf(segment).pieces[k].peak >= kTrainingPeak ? sign : -sign;
    if (piece.is_matrix) from_scratch_balance_ += vote * int64_t{piece.size()};
  }
}

// Every change of a record goes through here, so that the totals and the list of changed segments
// stay correct.
template <typename Edit>
void GlobalModel::EditRecord(uint32_t segment, const Edit& edit) {
  AddToTotals(segment, -1);
  edit(segments_[segment].record);
  AddToTotals(segment, 1);
  // The regime travels in the records: a peak above 1 or below 0 stands for a known regime. That is
  // how a joiner learns it.
  ProposeRegime(RegimeOf(RecordOf(segment).pieces.front().peak));
  if (!has_changed_[segment]) changed_segments_.push_back(segment);
  has_changed_[segment] = true;
}

std::vector<uint32_t> GlobalModel::TakeChangedSegments() {
  for (const uint32_t segment : changed_segments_) has_changed_[segment] = false;
  return std::exchange(changed_segments_, {});
}

// Discards the segment's earlier versions and steps. It also clears the mark as quantized, which
// TakeCopy sets again if the new values are.
void GlobalModel::ResetHistory(uint32_t segment) {
  segments_[segment].earlier.clear();
  segments_[segment].steps.clear();
  quantized_.erase(segment);
}

std::span<float> GlobalModel::ValuesOf(uint32_t segment) {
  return values().subspan(layout_.segments[segment].first, layout_.segments[segment].size);
}

// Copies one piece into `to`, which holds the flattened model from index `first` on. A piece may be
// a tile of a matrix, so each of its rows is copied separately.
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

// Starts a new run: the current values become the first version of every segment.
void GlobalModel::Found(uint64_t step) {
  Forget();
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    EditRecord(k, [&](Record& record) {
      record.origin = HashOf(ValuesOf(k));
      // `origin` keeps the first id for the whole run.
      record.version = {.training = 1, .id = record.origin, .step = step};
    });
  }
  changes_.clear();
}

// Sets every Version::training to 0, so that any peer's version wins. The id of an exact segment
// stays, so a segment that is still current need not be fetched again.
void GlobalModel::BeginJoin() {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    const Version without_clock = {.id = is_quantized(k) ? 0 : VersionOf(k).id};
    EditRecord(k, [&](Record& record) { record.version = without_clock; });
    ResetHistory(k);
  }
  changes_.clear();
  queues_changes_ = false;
  regime_ = Regime::kAdaptive;
}

// x is about to be set to g. So the queued changes are obsolete, and each later one must be queued.
void GlobalModel::BeginFollowing() {
  changes_.clear();
  queues_changes_ = true;
}

// Discards all versions, because the values are about to be overwritten. The peaks stay, so that a
// run that starts again from trained weights is not mistaken for fine-tuning.
void GlobalModel::Forget() {
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    EditRecord(k, [](Record& record) {
      record = {.version = {}, .pieces = std::move(record.pieces)};
      for (Record::Piece& piece : record.pieces) piece.reset_at = 0;
    });
    ResetHistory(k);
  }
}

// How many steps have followed the version `id`. Returns nothing if that version is too old, or was
// never part of this replica's history.
std::optional<size_t> GlobalModel::StepsSince(uint32_t segment, uint64_t id) const {
  if (VersionOf(segment).id == id) return 0;
  const std::vector<Version>& earlier = segments_[segment].earlier;
  const auto found = std::ranges::find(earlier, id, &Version::id);
  return found != earlier.end() ? std::optional<size_t>(earlier.end() - found) : std::nullopt;
}

// Whether that time lies before all remembered versions, so that more than kStepsRemembered steps
// have followed it.
bool GlobalModel::IsLongPast(uint32_t segment, uint64_t training) const {
  const std::vector<Version>& earlier = segments_[segment].earlier;
  return earlier.size() == kStepsRemembered && training < earlier.front().training;
}

// Adds an outer step to g, enters it in the segment's record and history, and queues it for x. With
// `is_owner` it keeps a longer history, because replicas that miss steps ask this one for them.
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
    // The tags name the updates that the step has included or dropped.
    record.Add(step.tags);
    for (size_t k = 0; k < codes.size(); ++k) {
      if (std::isfinite(codes[k].peak())) record.pieces[k].peak = codes[k].peak();
      // kReset says that most replicas have loaded other weights, so updates that began before
      // `reset_at` will be dropped.
      if ((codes[k].flags() & kReset) != 0) record.pieces[k].reset_at = record.version.training;
    }
  });
  state.steps.push_back(step);
  // Keeps the newest steps that fit into the history's memory budget. A small model gets more per
  // parameter, up to kFreeHistoryBytes in all.
  const double bytes_per_parameter =
      std::clamp(kFreeHistoryBytes / static_cast<double>(values_.size()),
                 is_owner ? kOwnersHistoryBytes : kOthersHistoryBytes, kHistoryBytesMax);
  KeepNewestSteps(kMessageHeaderBytesMax + segment.size * bytes_per_parameter, &state.steps);
  // Queues the step for x. Pieces with an abnormally large update are noted, so that a trainer that
  // has rolled back can skip them.
  if (!queues_changes_) return;
  QueueChange(step.segment, step.code);
  for (size_t k = 0; k < codes.size(); ++k) {
    if ((codes[k].flags() & kSpike) != 0)
      changes_[step.segment].spikes.emplace(segment.pieces[k].number, step.spike_began_at);
  }
}

// Overwrites a segment of g. With `moves_weights`, the difference is queued for x. Otherwise x
// stays as it is, so its next update merges the old values into the new ones.
void GlobalModel::SetValues(uint32_t segment, std::vector<float> values, bool moves_weights) {
  const std::span<float> own = ValuesOf(segment);
  for (size_t i = 0; i < own.size(); ++i) {
    const float before = std::exchange(own[i], values[i]);
    values[i] -= before;  // `values` becomes the difference
  }
  if (!queues_changes_) return;
  if (moves_weights) QueueChange(segment, EncodeSegment(layout_.segments[segment], values, 32));
  // g has changed by more than a sum of steps, so a GPU's copy of g cannot follow by adding them.
  changes_[segment].is_exact = false;
  changes_[segment].has_merge |= !moves_weights;
}

// Replaces a segment and its record with a peer's. `merges` says that the old values hold training
// that the copy lacks, as after a network partition. x then keeps that training.
void GlobalModel::TakeCopy(const CopyMessage& copy, bool merges) {
  SetValues(copy.segment, DecodeSegment(layout_.segments[copy.segment], *copy.code), !merges);
  EditRecord(copy.segment, [&](Record& record) { record = *copy.record; });
  ResetHistory(copy.segment);
  if (copy.is_quantized) quantized_.insert(copy.segment);
}

// Replaces an 8-bit segment with an exact copy, and returns whether that was possible. Steps are
// small and may overtake a copy, so those that followed the copy are added to it.
bool GlobalModel::Refine(const CopyMessage& copy) {
  const std::vector<StepMessage>& steps = StepsOf(copy.segment);
  const size_t later = StepsSince(copy.segment, copy.version().id).value_or(SIZE_MAX);
  // False if the copy's version is not in this replica's history, or its steps are no longer kept.
  const bool can_catch_up = later <= steps.size();
  if (copy.is_quantized || !can_catch_up || !is_quantized(copy.segment)) return false;
  quantized_.erase(copy.segment);
  const Segment& segment = layout_.segments[copy.segment];
  std::vector<float> values = DecodeSegment(segment, *copy.code);
  for (const StepMessage& step : std::span(steps).last(later))
    AddCodes(segment, PiecesOf(segment, *step.code), values);
  SetValues(copy.segment, std::move(values), /*moves_weights=*/true);
  return true;
}

// Takes a peer's version whose id shows that the values here are already the same.
void GlobalModel::Confirm(uint32_t segment, const Version& version) {
  EditRecord(segment, [&](Record& record) { record.version = version; });
}

// Declares 8-bit values final, because no replica has the exact ones. They get a new version id,
// since they differ from the values that the old id stood for.
void GlobalModel::AdoptQuantized(uint32_t segment) {
  EditRecord(segment, [&](Record& record) {
    record.version.id = HashOf(ValuesOf(segment));
    record.consensus = 0;
  });
  ResetHistory(segment);
}

// Queues a step for x. A paused trainer applies no steps, so they pile up. They are replaced by
// their sum before they take more memory than the segment itself.
void GlobalModel::QueueChange(uint32_t segment, SharedCode step) {
  Change& change = changes_[segment];
  change.steps.push_back(std::move(step));
  const Segment& shape = layout_.segments[segment];
  size_t bytes = 0;
  for (const SharedCode& each : change.steps) bytes += each->size();
  // One pass over x can apply at most kStepsAtOnce steps. CodeBytes(32) is the size in fp32.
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
