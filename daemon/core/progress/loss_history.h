// LossHistory: a run's loss curve in bounded memory, for the charts that operators see.
//
// Each point is the mean of equally many samples. When the list is full, neighbouring points are
// merged in pairs, and later points take twice as many samples. So the curve always covers the
// whole run, and gets smoother as it grows.
#pragma once

#include <cmath>
#include <cstddef>
#include <vector>

#include "daemon/core/messages/progress.h"

namespace weightmesh {

class LossHistory {
 public:
  // Enough for a smooth chart, and small enough for each status reply.
  static constexpr size_t kPointsMax = 256;

  // Ignores a loss that is not finite, and a step that is no later than the last.
  void Add(LossPoint sample) {
    if (!std::isfinite(sample.loss) || sample.step <= last_step_) return;
    last_step_ = sample.step;
    if (samples_in_last_point_ == samples_per_point_) {
      if (points_.size() == kPointsMax) JoinPairs();
      points_.emplace_back();
      samples_in_last_point_ = 0;
    }
    // The last point is a running mean of its samples.
    ++samples_in_last_point_;
    MoveTowards(sample, 1.0 / static_cast<double>(samples_in_last_point_), &points_.back());
  }

  const std::vector<LossPoint>& points() const { return points_; }

 private:
  static void MoveTowards(LossPoint target, double weight, LossPoint* point) {
    point->step += weight * (target.step - point->step);
    point->loss += weight * (target.loss - point->loss);
  }
  void JoinPairs() {
    for (size_t k = 0; k < kPointsMax / 2; ++k) {
      points_[k] = points_[2 * k];
      MoveTowards(points_[2 * k + 1], 0.5, &points_[k]);
    }
    points_.resize(kPointsMax / 2);
    samples_per_point_ *= 2;
  }

  std::vector<LossPoint> points_;
  size_t samples_per_point_ = 1;
  size_t samples_in_last_point_ = 1;  // so that the first sample begins a point
  double last_step_ = 0;
};

}  // namespace weightmesh
