// Stores the curves of the daemon's live page, such as each local trainer's loss over the rounds
// (curve_log.h). A full curve drops about half of its points, so it covers a run of any length in
// fixed memory.
#include "daemon/web/curve_log.h"

#include <cmath>

namespace weightmesh {
namespace {

bool HasPublished(const ReplicaStatsSnapshot& now) { return now.statistics.rounds_published > 0; }

bool BeginsAgain(const ReplicaStatsSnapshot& now, uint64_t last_round) {
  return now.info.state == ReplicaState::kWaiting ||
         (HasPublished(now) && Value(now.info.published_round) < last_round);
}

}  // namespace

void Curve::Add(Point point) {
  if (!std::isfinite(point.value)) return;
  if (!points_.empty() && point.round - points_.back().round < spacing_rounds_) return;
  points_.push_back(point);
  if (points_.size() == kPointsMax) Thin();
}

void Curve::Thin() {
  spacing_rounds_ = (points_.back().round - points_.front().round) / (kPointsMax / 2) + 1;
  size_t kept = 1;
  for (const Point& point : points_) {
    if (point.round >= points_[kept - 1].round + spacing_rounds_) points_[kept++] = point;
  }
  points_.resize(kept);
}

void CurveLog::KeepOnly(const std::vector<ReplicaStatsSnapshot>& all) {
  Replicas kept;
  for (const ReplicaStatsSnapshot& now : all) {
    kept.insert(replicas_.extract({now.run_id, now.info.replica_id}));
  }
  replicas_ = std::move(kept);
}

void CurveLog::Add(const StatsReport& stats) {
  Replicas kept;
  size_t curves = 0;
  for (const ReplicaStatsReport& report : stats.replicas) {
    const ReplicaStatsSnapshot& now = report.snapshot;
    Replicas::node_type before = replicas_.extract({now.run_id, now.info.replica_id});
    if (!before || BeginsAgain(now, before.mapped().round)) continue;
    curves += before.mapped().curves.size();
    kept.insert(std::move(before));
  }
  replicas_ = std::move(kept);

  for (const ReplicaStatsReport& report : stats.replicas) {
    const ReplicaStatsSnapshot& now = report.snapshot;
    const uint64_t round = Value(now.info.published_round);
    if (!HasPublished(now)) continue;
    Replica& replica = replicas_[{now.run_id, now.info.replica_id}];
    replica.round = round;
    const auto add = [&](const std::string& name, double value) {
      if (!replica.curves.contains(name)) {
        if (curves == kCurvesMax) return;
        ++curves;
      }
      replica.curves[name].Add({round, value});
    };
    for (const ReportedScalar& scalar : report.scalars) add(scalar.name, scalar.value);
    add("", now.statistics.consensus_distance);
  }
}

}  // namespace weightmesh
