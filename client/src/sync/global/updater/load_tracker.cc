// Decides whether weights that the script has loaded, as with load_state_dict, are a rollback (a
// *reset*) or a harmless load, such as a moving average. Outer steps are kept away from a reset
// until it has been sent, because they hold the training that the script wants to discard.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Classify samples the trainer's weights x, and subtracts the global model g and the changes in
// flight. If the rest is much larger than a typical update, the load is a reset. A smaller load
// still *supports* other replicas' resets for a while, unless loading is the script's *habit*. A
// *piece* is the part of one tensor in a segment.
//
// Call order: MarkLoaded when the script loads. At the next sync Classify, then KeepOutSpikes
// before each outer step is applied, and Sent when an update has carried the load.
//
// `pieces_` has a State for each piece, and `unclassified_` the segments with a new load:
// - `is_new` is true from MarkLoaded to Classify.
// - `kind` is set by Classify, and cleared by Sent. In rising order it is kNone, kSmall,
//   kForConsensus and kReset. The last two hold off outer steps.
// - `was_reset` says that the last update was a reset.
// - `recent_for` counts down the updates for which the load is recent. `is_habit` says that it came
//   while the previous load was recent.
// - `loaded_at` is the segment's *logical time* at the load, a counter that rises with each outer
//   step. `reset_at` is the time of the run's last reset as of then. The segment's Record has the
//   present one, so a difference shows that the run has had a reset since the load.
#include "client/src/sync/global/updater/load_tracker.h"

#include <cmath>
#include <map>
#include <utility>

#include "client/src/kernels/code_kernels.h"

namespace weightmesh::client::global {
namespace {

// A load is a reset if it moves a tensor this many times as far as a typical update. A lower factor
// would mistake ordinary training for a reset, and a higher one would miss short rollbacks.
constexpr double kResetFactor = 2;
// A load counts as recent for this many updates, and a second load within them is a habit. Another
// replica's reset may come some updates later, because it waits for the previous one's outer step.
// With a longer time, a load would support unrelated resets.
constexpr uint8_t kRecentUpdates = 4;

// The known parts of x - g in one segment. Each has a sign, and the quantized values of its pieces.
using Summands = std::vector<std::pair<float, std::vector<PieceCode>>>;

// Returns the last three terms of this equation, which holds if the script has loaded nothing. A
// Change is what the trainer has yet to apply to x.
//
//   x - g = the training since the last update
//           + update->code    the last update, while it waits for its outer step
//           - Change::steps   the outer steps that g has and x has not
//           + Change::own     the last update, once answered, until x receives that outer step
Summands KnownSummands(Protocol& protocol, uint32_t segment) {
  GlobalModel& model = protocol.context().model;
  const Segment& shape = model.layout().segments[segment];
  Summands summands;
  if (const UpdateMessage* update = protocol.updates().Find(segment))
    summands.emplace_back(1, PiecesOf(shape, *update->code));
  const auto found = model.changes().find(segment);
  if (found == model.changes().end()) return summands;
  for (const SharedCode& step : found->second.steps)
    summands.emplace_back(-1, PiecesOf(shape, *step));
  if (found->second.own != nullptr) summands.emplace_back(1, PiecesOf(shape, *found->second.own));
  return summands;
}

// The sum of squares of what `sample` has beyond g and the summands, in piece `k` of the segment.
double UnexplainedSquares(std::vector<float> sample, const float* global, const Summands& summands,
                          size_t k) {
  std::vector<float> values(sample.size());
  for (size_t i = 0; i < sample.size(); ++i) sample[i] -= global[i];
  for (const auto& [sign, codes] : summands) {
    BestCodeKernels().decode(codes[k].data, values.size(), values.data());
    for (size_t i = 0; i < sample.size(); ++i) sample[i] -= sign * values[i];
  }
  return BestCodeKernels().sum_of_squares(sample.data(), sample.size());
}

}  // namespace

// The script has overwritten the tensors whose byte is not 0, or with null all. Classify handles
// those loads later.
void LoadTracker::MarkLoaded(const uint8_t* tensors) {
  for (uint32_t segment = 0; segment < layout_.count(); ++segment) {
    for (const Piece& piece : layout_.segments[segment].pieces) {
      if (tensors != nullptr && tensors[piece.tensor] == 0) continue;
      pieces_[piece.number].is_new = true;
      unclassified_.insert(segment);
    }
  }
}

// Classifies the loads since the last call.
Status LoadTracker::Classify(Protocol& protocol, const Weights& weights, const Typical& typical,
                             Passes* passes) {
  const std::set<uint32_t> segments = std::exchange(unclassified_, {});
  std::set<uint32_t> reset_tensors;
  Status status = FindResetTensors(segments, protocol, weights, typical, passes, &reset_tensors);
  if (status.ok()) RecordLoads(segments, reset_tensors, protocol, weights);
  return status;
}

// Finds the trained tensors that a new load has moved much further than training would. A tensor is
// measured as a whole, from a sample of each of its pieces.
Status LoadTracker::FindResetTensors(const std::set<uint32_t>& segments, Protocol& protocol,
                                     const Weights& weights, const Typical& typical, Passes* passes,
                                     std::set<uint32_t>* reset_tensors) const {
  // After a reset, the next load is not measured here, but judged by the size of its update.
  // Otherwise a script that loads in every step might never receive an outer step again.
  // IsTrained is false for buffers and frozen tensors.
  const auto is_measured = [&](const Piece& piece) {
    const State& state = pieces_[piece.number];
    return state.is_new && !state.was_reset && IsTrained(piece, weights);
  };
  std::vector<const Piece*> measured;
  for (const uint32_t segment : segments) {
    for (const Piece& piece : layout_.segments[segment].pieces) {
      if (is_measured(piece)) measured.push_back(&piece);
    }
  }
  std::vector<std::vector<float>> samples;
  if (Status status = passes->Sample(measured, &samples); !status.ok()) return status;

  // By tensor: how far the samples' sum of squares exceeds the limit.
  std::map<uint32_t, double> excess;
  auto sample = samples.begin();
  for (const uint32_t segment : segments) {
    const Summands summands = KnownSummands(protocol, segment);
    const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
    for (size_t k = 0; k < pieces.size(); ++k) {
      if (!is_measured(pieces[k])) continue;
      // `typical` is the root mean square by which training alone would have moved the piece.
      const double limit = std::pow(kResetFactor * typical(segment, pieces[k]), 2) *
                           static_cast<double>(sample->size());
      const float* const global = &protocol.context().model.ValuesOf(segment)[pieces[k].first];
      excess[pieces[k].tensor] +=
          UnexplainedSquares(std::move(*sample), global, summands, k) - limit;
      ++sample;
    }
  }
  for (const auto& [tensor, squares] : excess) {
    const bool is_within_limit = squares <= 0;  // false for NaN
    if (!is_within_limit) reset_tensors->insert(tensor);
  }
  return {};
}

// Enters the kind and the time of each new load in its piece's State.
void LoadTracker::RecordLoads(const std::set<uint32_t>& segments,
                              const std::set<uint32_t>& reset_tensors, Protocol& protocol,
                              const Weights& weights) {
  // A consensus is an exact average that the script has asked for. It must get the loaded weights
  // unchanged, so even a small load then holds off outer steps.
  const bool in_consensus = protocol.consensus().state() != ConsensusExchange::State::kNone;
  const Kind kind_of_small_load = in_consensus ? Kind::kForConsensus : Kind::kSmall;
  for (const uint32_t segment : segments) {
    const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
    for (size_t k = 0; k < pieces.size(); ++k) {
      const Piece& piece = pieces[k];
      State& state = pieces_[piece.number];
      if (!state.is_new) continue;
      state.is_new = false;
      // Several loads before one update count as one, and so make no habit.
      if (state.kind == Kind::kNone) state.is_habit = state.recent_for != 0;
      state.recent_for = kRecentUpdates;
      state.reset_at = protocol.context().model.RecordOf(segment).pieces[k].reset_at;
      state.loaded_at = protocol.context().model.VersionOf(segment).training;
      // Buffers and frozen tensors have no typical update, so they count as reset if any trained
      // tensor does.
      const bool is_reset =
          IsTrained(piece, weights) ? reset_tensors.contains(piece.tensor) : !reset_tensors.empty();
      state.kind = std::max(state.kind, is_reset ? Kind::kReset : kind_of_small_load);
    }
  }
}

// A *spike* is an abnormally large update. If one from before the load arrives only now, the load
// was a rollback of that spike, although it looked small. So it becomes a reset.
void LoadTracker::KeepOutSpikes(uint32_t segment, const Change& change, const Record& record) {
  const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
  for (size_t k = 0; k < pieces.size(); ++k) {
    State& state = pieces_[pieces[k].number];
    const bool has_run_reset_since = state.reset_at != record.pieces[k].reset_at;
    if (has_run_reset_since || state.is_habit) continue;
    // `spikes` maps a piece to the logical time at which its spike began.
    const auto spike = change.spikes.find(pieces[k].number);
    if (spike == change.spikes.end() || !state.loaded_at.has_value()) continue;
    if (spike->second <= *state.loaded_at) state.kind = Kind::kReset;
  }
}

// The segment's update has carried its loads, so they are no longer pending, and are one update
// older. `kind` and `is_new` return to their defaults.
void LoadTracker::Sent(uint32_t segment) {
  for (const Piece& piece : layout_.segments[segment].pieces) {
    State& state = pieces_[piece.number];
    state = {.was_reset = IsReset(piece),
             .recent_for = static_cast<uint8_t>(std::max(state.recent_for - 1, 0)),
             .is_habit = state.is_habit,
             .reset_at = state.reset_at,
             .loaded_at = state.loaded_at};
  }
}

// Whether the piece's load counts as a vote for another replica's reset. It must be recent and no
// habit, and the run must not have had a reset since, which would have used up the vote.
bool LoadTracker::SupportsReset(const Piece& piece, const Record::Piece& recorded) const {
  const State& state = pieces_[piece.number];
  return state.recent_for != 0 && !state.is_habit && state.reset_at == recorded.reset_at;
}

// The global model has overwritten the segment, so its loads are gone.
void LoadTracker::Clear(uint32_t segment) {
  for (const Piece& piece : layout_.segments[segment].pieces) pieces_[piece.number] = {};
}

// Whether any piece holds off outer steps, or has a load that is not classified yet.
bool LoadTracker::MayHoldReset() const {
  return std::ranges::any_of(
      pieces_, [](const State& state) { return state.is_new || state.holds_off_steps(); });
}

}  // namespace weightmesh::client::global
