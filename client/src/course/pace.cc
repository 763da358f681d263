// Lets a slow replica take fewer local steps between two syncs, so that the others need not wait.
// It compares this replica's step time with the fastest replica's.
//
// The replicas share one 64-bit *word*, of which each keeps the largest value that it has seen:
//
//   word = search · 256 + (255 - level)
//
// The *level* is a step time on a logarithmic scale. It is inverted, so that the fastest replica
// wins the maximum. The *search* is a number that rises every few syncs, so that newer words beat
// older ones, and a fast replica that has left is forgotten.
#include "client/src/course/pace.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// The time of a step travels as a level, from 0.25 ms to hours.
constexpr uint64_t kPaceLevels = 256;
constexpr double kPaceLevelsPerDoubling = 8;
constexpr double kStepSecondsMin = 0x1p-12;
// The fastest replica may leave or slow down, so a new search begins after this many syncs of the
// whole model.
constexpr uint64_t kSyncsPerSearch = 8;
// A smaller ratio of step times is noise, for which no replica should skip steps.
constexpr double kSlowerMin = 1.2;

}  // namespace

// Accumulates the time of some steps. Once there are `steps_min`, it returns this replica's word,
// and before that 0.
uint64_t Pace::Add(double seconds, uint64_t steps, uint64_t steps_min, uint64_t run_step) {
  if (steps == 0) return 0;
  summed_seconds_ += seconds;
  summed_steps_ += steps;
  if (summed_steps_ < steps_min) return 0;
  const double mean = summed_seconds_ / static_cast<double>(summed_steps_);
  step_seconds_ = {step_seconds_[1], std::max(mean, kStepSecondsMin)};
  summed_seconds_ = 0;
  summed_steps_ = 0;
  const double level =
      std::nearbyint(kPaceLevelsPerDoubling * std::log2(StepSeconds() / kStepSecondsMin));
  const double speed = std::max(kPaceLevels - 1 - level, 1.0);
  const uint64_t search = run_step / (kSyncsPerSearch * local_steps_);
  return search * kPaceLevels + static_cast<uint64_t>(speed);
}

// Returns how many of the local steps this replica should take, given the largest word of all. A
// new search may not have reached the fastest replica yet, so the previous one's result counts,
// too.
uint64_t Pace::Share(uint64_t word) {
  if (word == 0) return local_steps_;
  const uint64_t search = word / kPaceLevels;
  if (search != search_) earlier_level_ = search == search_ + 1 ? level_ : UINT64_MAX;
  search_ = search;
  level_ = kPaceLevels - 1 - word % kPaceLevels;
  if (step_seconds_[0] == 0) return local_steps_;  // fewer than two measurements
  const auto level = static_cast<double>(std::min(level_, earlier_level_));
  const double slower =
      StepSeconds() / (kStepSecondsMin * std::exp2(level / kPaceLevelsPerDoubling));
  if (slower < kSlowerMin) return local_steps_;
  const double share = std::nearbyint(static_cast<double>(local_steps_) / slower);
  return static_cast<uint64_t>(std::max(share, 1.0));
}

// The shorter of the last two measurements, so that one pause does not count as slowness.
double Pace::StepSeconds() const {
  return step_seconds_[0] == 0 ? step_seconds_[1] : std::min(step_seconds_[0], step_seconds_[1]);
}

}  // namespace weightmesh::client
