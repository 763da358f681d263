// Compares this replica's step time with the fastest replica's, and derives how many of the local
// steps it should take (pace.h). A step time travels as a logarithmic level, inverted so that the
// maximum of the replicas' words is the fastest.
#include "client/src/course/pace.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// The time of a step travels as a level, from 0.25 ms to hours.
constexpr uint64_t kPaceLevels = 256;
constexpr double kPaceLevelsADoubling = 8;
constexpr double kStepSecondsMin = 0x1p-12;
// The fastest replica may leave or slow down. So the search starts anew after this many exchanges
// of the whole model.
constexpr uint64_t kSearchExchanges = 8;
// A smaller ratio of step times is noise, for which no replica should skip steps.
constexpr double kSlowerMin = 1.2;

}  // namespace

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
      std::nearbyint(kPaceLevelsADoubling * std::log2(StepSeconds() / kStepSecondsMin));
  const double speed = std::max(kPaceLevels - 1 - level, 1.0);
  return run_step / (kSearchExchanges * local_steps_) * kPaceLevels + static_cast<uint64_t>(speed);
}

uint64_t Pace::Share(uint64_t word) {
  if (word == 0) return local_steps_;
  const uint64_t search = word / kPaceLevels;
  if (search != search_) earlier_level_ = search == search_ + 1 ? level_ : UINT64_MAX;
  search_ = search;
  level_ = kPaceLevels - 1 - word % kPaceLevels;
  if (step_seconds_[0] == 0) return local_steps_;
  const auto level = static_cast<double>(std::min(level_, earlier_level_));
  const double slower = StepSeconds() / (kStepSecondsMin * std::exp2(level / kPaceLevelsADoubling));
  if (slower < kSlowerMin) return local_steps_;
  const double share = std::nearbyint(static_cast<double>(local_steps_) / slower);
  return static_cast<uint64_t>(std::max(share, 1.0));
}

double Pace::StepSeconds() const {
  return step_seconds_[0] == 0 ? step_seconds_[1] : std::min(step_seconds_[0], step_seconds_[1]);
}

}  // namespace weightmesh::client
