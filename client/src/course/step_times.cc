// The estimate, and the test for a change.
#include "client/src/course/step_times.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace weightmesh::client {
namespace {

// The first estimate needs both of these, or kKept steps.
constexpr size_t kFirstEstimateSteps = 6;
constexpr double kFirstEstimateSeconds = 0.4;
// A change is at least so many steps in a row that all differ in one direction. Together they must
// differ by these seconds, and by the time of as many steps.
constexpr size_t kChangeSteps = 3;
constexpr double kChangeSeconds = 2;
// A smaller rise of the speed can wait for the estimate.
constexpr double kFasterMin = 1.1;

}  // namespace

void StepTimes::Add(double seconds) {
  std::shift_right(seconds_.begin(), seconds_.end(), 1);
  seconds_[0] = seconds;
  ++count_;
  steady_steps_ = std::min(steady_steps_ + 1, kKept);
  if (const size_t steps = usual_ > 0 ? FindChange() : 0; steps != 0) steady_steps_ = steps;
  const double estimate = Estimate(steady_steps_);
  const bool has_enough = count_ >= kFirstEstimateSteps &&
                          estimate * static_cast<double>(count_) >= kFirstEstimateSeconds;
  if (usual_ > 0 || has_enough || is_full()) usual_ = estimate;
}

double StepTimes::Cautious() const {
  const size_t kept = std::min<uint64_t>(count_, kKept);
  return usual_ > 0 && steady_steps_ < kept ? std::max(usual_, Estimate(kept)) : usual_;
}

double StepTimes::RecentLeast() const {
  return count_ < kChangeSteps ? 0 : std::min({seconds_[0], seconds_[1], seconds_[2]});
}

// A pause lies in only one half. One step between the halves is left out, so two in a row do, too.
double StepTimes::Estimate(size_t steps) const {
  const auto mean = [this](size_t first, size_t end) {
    const double sum = std::reduce(seconds_.data() + first, seconds_.data() + end);
    return sum / static_cast<double>(end - first);
  };
  return steps < 3 ? seconds_[0] : std::min(mean(0, steps / 2), mean(steps / 2 + 1, steps));
}

double StepTimes::SteadyMedian() const {
  std::array<double, kKept> steady = seconds_;
  double* const middle = steady.data() + steady_steps_ / 2;
  std::nth_element(steady.data(), middle, steady.data() + steady_steps_);
  return *middle;
}

// Some scripts take many short steps after a long one. So short steps are compared with the median.
size_t StepTimes::FindChange() const {
  const bool may_be_faster =
      std::max({seconds_[0], seconds_[1], seconds_[2]}) * kFasterMin < usual_;
  const double median = may_be_faster ? SteadyMedian() : 0;
  double least = INFINITY;
  double most = 0;
  for (size_t steps = 1; steps < steady_steps_; ++steps) {
    least = std::min(least, seconds_[steps - 1]);
    most = std::max(most, seconds_[steps - 1]);
    if (least <= usual_ && most >= median) break;
    const auto differ = [steps](double shorter, double longer) {
      return static_cast<double>(steps) * (longer - shorter) >=
             std::max(kChangeSeconds, kChangeSteps * shorter);
    };
    if (steps >= kChangeSteps && (differ(usual_, least) || differ(most, median))) return steps;
  }
  return 0;
}

}  // namespace weightmesh::client
