// Measures how far this replica's weights are from the others', while they gossip without training
// to agree on one model. The result decides when they may stop.
//
// A *row* is one pull of a round: one segment of the model from one random peer, its *source*. A
// *sweep* sums the squared differences of all rows. A row that has not arrived keeps its source in
// the next rounds, because otherwise the sum would be biased towards the fast peers.
//
// The owner calls Begin before each round. After the round it calls Measured for the rows that have
// arrived, ReplaceSource for those whose source has failed, and then TakeSum.
#include "daemon/core/sink/distance_sweep.h"

#include <algorithm>

namespace weightmesh {

void DistanceSweep::Begin(const RoundPlan& plan) {
  // The *view* lists the round's replicas. It is uniform if each is equally likely as a source, and
  // none is favoured for its location or its link.
  const bool is_fair_sample = plan.view->size() >= 2 && plan.view->view().is_uniform();
  if (!is_fair_sample) return Reset();
  // A new sweep begins if there is none (no rows), or if the number of pulls has changed.
  if (rows_.size() != plan.partners.size()) {
    rows_.assign(plan.partners.size(), Row{});
    sum_ = 0;
  }
  // A row keeps its source unless it has none, or that replica has left the view.
  for (size_t row = 0; row < rows_.size(); ++row) {
    std::optional<uint32_t>& source = rows_[row].source;
    const bool takes_part = source.has_value() && plan.view->RankOf(*source) != RoundView::kNoRank;
    if (!takes_part) source = plan.partners[row].source;
  }
}

void DistanceSweep::Measured(uint32_t row, double difference_squared) {
  if (!Needs(row)) return;
  rows_[row].is_measured = true;
  sum_ += difference_squared;
}

// The row's source is dead, or its weights were refused. The next Begin gives the row a new one.
void DistanceSweep::ReplaceSource(uint32_t row) {
  if (Needs(row)) rows_[row].source.reset();
}

// Returns the sum once all rows are measured, and ends the sweep.
std::optional<double> DistanceSweep::TakeSum() {
  const auto is_measured = [](const Row& row) { return row.is_measured; };
  if (rows_.empty() || !std::all_of(rows_.begin(), rows_.end(), is_measured)) return std::nullopt;
  const double sum = sum_;
  Reset();
  return sum;
}

}  // namespace weightmesh
