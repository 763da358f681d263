// Collects one measurement of the distance to a peer for every segment, while replicas gossip
// towards one model (distance_sweep.h). Pulls that were late are repeated from the same source, so
// that the sum is not biased towards the fast ones.
#include "daemon/core/sink/distance_sweep.h"

#include <algorithm>

namespace weightmesh {

void DistanceSweep::Begin(const RoundPlan& plan) {
  const bool is_fair_sample = plan.view->size() >= 2 && plan.view->view().is_uniform();
  if (!is_fair_sample) return Reset();
  if (rows_.size() != plan.partners.size()) {
    rows_.assign(plan.partners.size(), Row{});
    sum_ = 0;
  }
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

void DistanceSweep::ReplaceSource(uint32_t row) {
  if (Needs(row)) rows_[row].source.reset();
}

std::optional<double> DistanceSweep::TakeSum() {
  const auto is_measured = [](const Row& row) { return row.is_measured; };
  if (rows_.empty() || !std::all_of(rows_.begin(), rows_.end(), is_measured)) return std::nullopt;
  Reset();
  return sum_;
}

}  // namespace weightmesh
