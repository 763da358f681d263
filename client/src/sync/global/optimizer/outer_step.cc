// Combines the replicas' updates of one segment (slice) of the shared model. This file decides
// which updates count for each *piece* (a tile of one tensor), and piece_encoder.h does the
// arithmetic. The result is the outer step, or a *sum*: the mean of only the replicas behind one
// uplink.
//
// An update is a *reset* if its script has loaded other weights, as in a rollback. If most replicas
// have done so, the piece takes the loaded weights, and all other training of it is dropped. Times
// such as `began_at` are values of the segment's logical clock, Version::training.
#include "client/src/sync/global/optimizer/outer_step.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "client/src/sync/global/optimizer/contribution.h"
#include "client/src/sync/global/optimizer/piece_encoder.h"

namespace weightmesh::client::global {
namespace {

// Makes all contributions to piece `k` resets that lead from the present version to the loaded
// weights. The newest reset stands in for one that only supports it, or whose later outer steps are
// forgotten. REQUIRES: one of them is a reset.
void AlignResets(const Reduction& reduction, size_t k, Contributions* contributions) {
  std::erase_if(*contributions, std::not_fn(&Contribution::supports_reset));
  const auto began_at = [](const Contribution& each) {
    return each.is_reset() ? each.update->began_at : 0;
  };
  const Contribution newest = std::ranges::max(*contributions, {}, [&](const Contribution& each) {
    return std::pair(each.is_reset(), began_at(each));
  });
  const std::vector<StepMessage>& steps = reduction.last_steps;
  const uint64_t history_begins_at =
      (steps.empty() ? reduction.result.version : steps.front().parent).training;
  for (Contribution& each : *contributions) {
    uint64_t undo_from = began_at(each);
    if (!each.is_reset() || undo_from < std::min(history_begins_at, began_at(newest))) {
      each.code = newest.code;
      undo_from = began_at(newest);
    }
    if (reduction.segment->pieces[k].is_statistic) continue;  // its codes are no differences
    for (const StepMessage& step : steps) {
      if (step.parent.training >= undo_from)
        each.steps_to_undo.push_back(PiecesOf(*reduction.segment, *step.code)[k]);
    }
  }
}

// By piece: the contributions that count.
std::vector<Contributions> ChooseContributions(const Reduction& reduction) {
  std::vector<Contributions> contributions(reduction.pieces.size());
  for (const UpdateMessage& update : reduction.updates) {
    const std::vector<PieceCode> codes = PiecesOf(*reduction.segment, *update.code);
    const double steps =
        static_cast<double>(update.local_steps) / static_cast<double>(update.tags.size());
    for (size_t k = 0; k < codes.size(); ++k) {
      // An update that began before the last rollback holds discarded training.
      const bool is_outdated = update.began_at < reduction.pieces[k].reset_at;
      if (codes[k].bits() == 0 || update.weight == 0 || is_outdated) continue;
      contributions[k].push_back({.update = &update,
                                  .code = codes[k],
                                  .steps = steps,
                                  .normal_rms = update.normal_rms,
                                  .weight = static_cast<double>(update.weight),
                                  .mass = reduction.MassOf(update),
                                  .spread = update.is_sum() ? update.spreads[k] : 1});
    }
  }
  for (size_t k = 0; k < contributions.size(); ++k) {
    // A rollback wins in a step if most replicas support it, and in a sum only if all do.
    const bool is_supported =
        reduction.result.is_sum()
            ? std::ranges::all_of(contributions[k], &Contribution::supports_reset)
            : IsMajority(contributions[k], reduction.replicas_min(), &Contribution::supports_reset);
    if (is_supported && std::ranges::any_of(contributions[k], &Contribution::is_reset))
      AlignResets(reduction, k, &contributions[k]);
  }
  return contributions;
}

}  // namespace

void Reduction::Compute(Scratch* scratch) {
  std::vector<Contributions> contributions = ChooseContributions(*this);
  // The result's tags name all updates. One that counts in no piece is dropped (count 0).
  std::vector<bool> is_used(updates.size());
  for (const Contributions& of_piece : contributions) {
    for (const Contribution& each : of_piece) is_used[each.update - updates.data()] = true;
  }
  result.tags.clear();
  for (size_t index = 0; index < updates.size(); ++index) {
    for (const Tag& tag : updates[index].tags)
      result.tags.push_back(
          {.sender = tag.sender, .number = tag.number, .count = is_used[index] ? tag.count : 0});
  }
  if (result.is_sum()) {
    result.weight = std::ranges::count(is_used, true);
    result.normal_rms = static_cast<float>(MedianNormalRms(contributions[0]));
  } else {
    state.minority.Prepare(*this);
  }
  uint64_t spike_began_at = kNoSpike;
  auto code = std::make_shared<Code>();
  for (size_t k = 0; k < contributions.size(); ++k) {
    scratch->Reset();
    spike_began_at =
        std::min(spike_began_at,
                 AppendReducedPiece(this, k, std::move(contributions[k]), scratch, code.get()));
  }
  if (spike_began_at != kNoSpike) result.spike_began_at = spike_began_at;
  result.code = std::move(code);
}

StepMessage Reduction::ToStep() const {
  return {.segment = result.segment,
          .parent = result.version,
          .tags = result.tags,
          .run_step = result.run_step,
          .local_steps = result.local_steps,
          .consensus = result.consensus,
          .spike_began_at = result.spike_began_at,
          .code = result.code};
}

}  // namespace weightmesh::client::global
