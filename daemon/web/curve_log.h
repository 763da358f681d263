// CurveLog: the history of the numbers that this daemon's trainers report, such as the loss, for
// the charts of its web page. It keeps one *curve* for each number of each local replica, over the
// gossip rounds, in bounded memory. Used by one thread at a time.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "daemon/control/mesh/mesh_source.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// One number of one replica, over the rounds.
class Curve {
 public:
  static constexpr size_t kPointsMax = 256;  // enough for a smooth chart

  struct Point {
    uint64_t round = 0;
    double value = 0;
  };

  // A full curve drops about half of its points, and takes new ones at that wider spacing. The
  // first point stays. A value that is not finite has no point. REQUIRES: rounds do not fall.
  void Add(Point point);

  // The rounds ascend.
  const std::vector<Point>& points() const { return points_; }

 private:
  void Thin();

  std::vector<Point> points_;
  uint64_t spacing_rounds_ = 1;  // the least distance between two points
};

class CurveLog {
 public:
  // Of all replicas together: 4 MiB of points. Further curves are not kept until there is room.
  static constexpr size_t kCurvesMax = 1024;

  struct Replica {
    uint64_t round = 0;  // of the last sample
    // By the name that the trainer reports. The empty name is the *consensus distance*, the
    // replicas' mean squared distance from their average, which the daemon measures itself.
    std::map<std::string, Curve> curves;
  };
  using Replicas = std::map<std::pair<std::string, ReplicaId>, Replica>;  // by run_id and id

  // Adds a point to each curve. `stats` has all replicas of the daemon, and the log forgets any
  // others. A trainer that joins again under the same name continues its curves. But if a replica
  // waits for a run's start, or its round falls, it is in a new run of the same name, and its
  // curves begin again.
  void Add(const StatsReport& stats);

  // Forgets the replicas that are missing in `all`.
  void KeepOnly(const std::vector<ReplicaStatsSnapshot>& all);

  const Replicas& replicas() const { return replicas_; }

 private:
  Replicas replicas_;
};

}  // namespace weightmesh
