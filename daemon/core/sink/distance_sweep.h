// DistanceSweep: measures how far this replica's weights are from the others', while they gossip
// without training to agree on one model. The result decides when they may stop. Used only on the
// event loop's thread.
//
// In each round the replica pulls every segment (slice of the model) from a random peer, its
// *source*. Those pulls are a fair sample of all pairs of replicas. The pulls that arrive are not:
// they may be the first segments only, or those of the near replicas. So a *sweep* takes the pulls
// of one round, and repeats those that are late, from the same sources, until all have arrived. If
// nothing fails, each round is a sweep.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "daemon/core/round/round_plan.h"

namespace weightmesh {

// A *row* is one pull of a round: one segment from one peer. Sources are numbers in the run's list
// of members.
class DistanceSweep {
 public:
  // Forgets what was measured.
  void Reset() { rows_.clear(); }
  // A round begins. If its schedule favours some peers, as for their site or their link, it is no
  // fair sample, and ends the sweep.
  void Begin(const RoundPlan& plan);

  // Whether the sweep still needs `row`, and from which source. REQUIRES for SourceOf: it does.
  bool Needs(uint32_t row) const { return row < rows_.size() && !rows_[row].is_measured; }
  uint32_t SourceOf(uint32_t row) const { return *rows_[row].source; }

  // The pull of `row` has arrived, and differs from the own weights by that squared norm.
  void Measured(uint32_t row, double difference_squared);
  // The row's source cannot deliver usable weights. The next round's source takes its place.
  void ReplaceSource(uint32_t row);
  // If all rows are measured: the sum of their differences. The next round begins a new sweep then.
  std::optional<double> TakeSum();

 private:
  struct Row {
    std::optional<uint32_t> source;
    bool is_measured = false;
  };

  std::vector<Row> rows_;  // empty: there is no sweep
  double sum_ = 0;
};

}  // namespace weightmesh
