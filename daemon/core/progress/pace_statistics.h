// Medians and outliers of the timings that a run's replicas report, for the rules that find its
// bottleneck. A `measure` is a field of Pace, or a function of one. `replicas` must not be empty.
#pragma once

#include <algorithm>
#include <functional>
#include <vector>

#include "daemon/core/progress/bottleneck.h"

namespace weightmesh::bottleneck {

using PacedReplicas = std::vector<PacedReplica>;

// A machine stands out if it needs this many times as long as the median. A lower factor blames
// ordinary jitter, and a higher one misses real stragglers.
constexpr double kOutlierFactor = 1.3;

// The median of `measure`. Of an even count it is the lower one.
template <typename Measure>
double MedianOf(const PacedReplicas& replicas, Measure measure) {
  std::vector<double> values;
  values.reserve(replicas.size());
  for (const PacedReplica& each : replicas) values.push_back(std::invoke(measure, each.pace));
  const auto middle = values.begin() + (std::ssize(values) - 1) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

// The replica with the highest `measure`.
template <typename Measure>
const PacedReplica& WithHighest(const PacedReplicas& replicas, Measure measure) {
  return *std::ranges::max_element(
      replicas, {}, [&](const PacedReplica& each) { return std::invoke(measure, each.pace); });
}

// The replica whose `measure` exceeds `factor` times the median, or null.
template <typename Measure>
const PacedReplica* Outlier(const PacedReplicas& replicas, Measure measure,
                            double factor = kOutlierFactor) {
  const PacedReplica& most = WithHighest(replicas, measure);
  return std::invoke(measure, most.pace) > factor * MedianOf(replicas, measure) ? &most : nullptr;
}

}  // namespace weightmesh::bottleneck
