// LossHistory: a run's loss over its steps, in bounded memory. Pure.
#pragma once

#include <cmath>
#include <cstddef>
#include <vector>

#include "daemon/core/messages/progress.h"

namespace weightmesh {

// Each point is the mean of equally many samples, so the curve gets smoother as it grows.
class LossHistory {
 public:
  // Enough for a smooth chart, and small enough for each status reply.
  static constexpr size_t kPointsMax = 256;

  // Ignores a loss that is not finite, and a step that is no later than the last.
  void Add(LossPoint sample) {
    if (!std::isfinite(sample.loss) || sample.step <= last_step_) return;
    last_step_ = sample.step;
    if (in_last_ == each_) {
      if (points_.size() == kPointsMax) JoinPairs();
      points_.emplace_back();
      in_last_ = 0;
    }
    MoveTowards(sample, 1.0 / static_cast<double>(++in_last_), &points_.back());
  }

  const std::vector<LossPoint>& points() const { return points_; }

 private:
  static void MoveTowards(LossPoint aim, double share, LossPoint* point) {
    point->step += share * (aim.step - point->step);
    point->loss += share * (aim.loss - point->loss);
  }
  void JoinPairs() {
    for (size_t k = 0; k < kPointsMax / 2; ++k) {
      points_[k] = points_[2 * k];
      MoveTowards(points_[2 * k + 1], 0.5, &points_[k]);
    }
    points_.resize(kPointsMax / 2);
    each_ *= 2;
  }

  std::vector<LossPoint> points_;
  size_t each_ = 1;
  size_t in_last_ = 1;
  double last_step_ = 0;
};

}  // namespace weightmesh
