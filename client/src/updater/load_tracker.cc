// Decides whether weights that the script has loaded are a rollback or a harmless load
// (load_tracker.h). It samples the trainer's weights x, subtracts the global model g and the
// changes in flight, and compares the rest with the size of a typical update.
#include "client/src/updater/load_tracker.h"

#include <cmath>
#include <map>
#include <utility>

#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

// A load is a reset if it moves a tensor this many times as far as a typical update. A lower factor
// would mistake ordinary training for a reset, and a higher one would miss short rollbacks.
constexpr double kResetFactor = 2;
// A load stays recent for this many updates. Another replica's reset may come some exchanges later,
// behind its open update. With a longer time, a load would support unrelated resets.
constexpr uint8_t kRecentUpdates = 4;

// Without a load, x is g before its pending steps, plus the last update if x has not given that up,
// plus the training since. Each of these summands has a sign, and the codes of its pieces.
using Summands = std::vector<std::pair<float, std::vector<PieceCode>>>;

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
double Unexplained(std::vector<float> sample, const float* global, const Summands& summands,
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

void LoadTracker::Note(const uint8_t* tensors) {
  for (uint32_t segment = 0; segment < layout_.count(); ++segment) {
    for (const Piece& piece : layout_.segments[segment].pieces) {
      if (tensors != nullptr && tensors[piece.tensor] == 0) continue;
      pieces_[piece.number].is_new = true;
      unjudged_.insert(segment);
    }
  }
}

Status LoadTracker::Judge(Protocol& protocol, const Weights& weights, const Typical& typical,
                          Passes* passes) {
  const std::set<uint32_t> segments = std::exchange(unjudged_, {});
  // After a reset, the next load is not measured but judged by its update. Otherwise a script that
  // loads in every step might never receive a step again.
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

  std::map<uint32_t, double> excess;  // by tensor, as a sum of squares
  auto sample = samples.begin();
  for (const uint32_t segment : segments) {
    const Summands summands = KnownSummands(protocol, segment);
    const std::vector<Piece>& pieces = layout_.segments[segment].pieces;
    for (size_t k = 0; k < pieces.size(); ++k) {
      if (!is_measured(pieces[k])) continue;
      const double limit = std::pow(kResetFactor * typical(segment, pieces[k]), 2) *
                           static_cast<double>(sample->size());
      const float* const global = &protocol.context().model.ValuesOf(segment)[pieces[k].first];
      excess[pieces[k].tensor] += Unexplained(std::move(*sample++), global, summands, k) - limit;
    }
  }
  std::erase_if(excess, [](const auto& each) { return each.second <= 0; });

  const bool in_consensus = protocol.consensus().state() != ConsensusExchange::State::kNone;
  for (const uint32_t segment : segments) {
    const Record::Piece* recorded = protocol.context().model.RecordOf(segment).pieces.data();
    for (const Piece& piece : layout_.segments[segment].pieces) {
      const uint64_t reset_at = recorded++->reset_at;
      State& state = pieces_[piece.number];
      if (!std::exchange(state.is_new, false)) continue;
      if (state.kind == Kind::kNone) state.is_habit = state.recent_for != 0;
      state.recent_for = kRecentUpdates;
      state.reset_at = reset_at;
      state.loaded_at = protocol.context().model.VersionOf(segment).training;
      // Statistics and untrained tensors have no typical move, and go with the trained ones.
      const bool is_reset =
          IsTrained(piece, weights) ? excess.contains(piece.tensor) : !excess.empty();
      state.kind = std::max(state.kind, is_reset       ? Kind::kReset
                                        : in_consensus ? Kind::kFinal
                                                       : Kind::kSmall);
    }
  }
  return {};
}

void LoadTracker::KeepOutSpikes(uint32_t segment, const Change& change, const Record& record) {
  const Record::Piece* recorded = record.pieces.data();
  for (const Piece& piece : layout_.segments[segment].pieces) {
    State& state = pieces_[piece.number];
    const bool is_open = state.reset_at == recorded++->reset_at && !state.is_habit;
    const auto spike = change.spikes.find(piece.number);
    if (is_open && spike != change.spikes.end() && spike->second <= state.loaded_at)
      state.kind = Kind::kReset;
  }
}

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

bool LoadTracker::SupportsReset(const Piece& piece, const Record::Piece& recorded) const {
  const State& state = pieces_[piece.number];
  return state.recent_for != 0 && !state.is_habit && state.reset_at == recorded.reset_at;
}

void LoadTracker::Clear(uint32_t segment) {
  for (const Piece& piece : layout_.segments[segment].pieces) pieces_[piece.number] = {};
}

bool LoadTracker::MayHoldReset() const {
  return std::ranges::any_of(
      pieces_, [](const State& state) { return state.is_new || state.kind >= Kind::kFinal; });
}

}  // namespace weightmesh::client::global
