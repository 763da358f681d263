// Keeps the history of the numbers that this daemon's trainers report, such as the loss, for the
// charts of its web page. There is one *curve* for each number of each local replica, over the
// gossip rounds in which the replica has *published* its weights. A full curve drops about half of
// its points, so it covers a run of any length in fixed memory.
#include "daemon/web/curve_log.h"

#include <cmath>

namespace weightmesh {
namespace {

bool HasPublished(const ReplicaStatsSnapshot& snapshot) {
  return snapshot.statistics.rounds_published > 0;
}

// Whether the replica is in a new run of the same name, so that its old curves no longer apply.
bool BeginsAgain(const ReplicaStatsSnapshot& snapshot, uint64_t last_round) {
  return snapshot.info.state == ReplicaState::kWaiting ||
         (HasPublished(snapshot) && Value(snapshot.info.published_round) < last_round);
}

}  // namespace

void Curve::Add(Point point) {
  if (!std::isfinite(point.value)) return;
  if (!points_.empty() && point.round - points_.back().round < spacing_rounds_) return;
  points_.push_back(point);
  if (points_.size() == kPointsMax) Thin();
}

// Widens the spacing so that about half of the points fit, and keeps those.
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
  for (const ReplicaStatsSnapshot& snapshot : all) {
    kept.insert(replicas_.extract({snapshot.run_id, snapshot.info.replica_id}));
  }
  replicas_ = std::move(kept);
}

void CurveLog::Add(const StatsReport& stats) {
  // First keep only the replicas that still exist and continue their curves.
  Replicas kept;
  size_t curves = 0;
  for (const ReplicaStatsReport& report : stats.replicas) {
    const ReplicaStatsSnapshot& snapshot = report.snapshot;
    Replicas::node_type before = replicas_.extract({snapshot.run_id, snapshot.info.replica_id});
    if (!before || BeginsAgain(snapshot, before.mapped().round)) continue;
    curves += before.mapped().curves.size();
    kept.insert(std::move(before));
  }
  replicas_ = std::move(kept);

  // Then add the new points. New curves begin only while there is room.
  for (const ReplicaStatsReport& report : stats.replicas) {
    const ReplicaStatsSnapshot& snapshot = report.snapshot;
    const uint64_t round = Value(snapshot.info.published_round);
    if (!HasPublished(snapshot)) continue;
    Replica& replica = replicas_[{snapshot.run_id, snapshot.info.replica_id}];
    replica.round = round;
    const auto add = [&](const std::string& name, double value) {
      if (!replica.curves.contains(name)) {
        if (curves == kCurvesMax) return;
        ++curves;
      }
      replica.curves[name].Add({round, value});
    };
    for (const ReportedScalar& scalar : report.scalars) add(scalar.name, scalar.value);
    // The replicas' mean squared distance from their average is stored under the empty name.
    add("", snapshot.statistics.consensus_distance);
  }
}

}  // namespace weightmesh
