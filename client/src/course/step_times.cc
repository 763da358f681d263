// Estimates the duration of a replica's training step. Replicas compare these estimates, and one
// that is slower than the others skips steps. So the estimate must ignore pauses such as an
// evaluation, but follow a lasting change of speed within a few steps.
//
// `seconds_` holds the last steps, the newest first. The estimate `usual_` covers only the *steady*
// steps, which are those since the last change of speed. FindChange detects such a change.
#include "client/src/course/step_times.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace weightmesh::client {
namespace {

// The first estimate needs this many steps and this much time, or else kKept steps. The first steps
// of a script are slow and irregular.
constexpr size_t kFirstEstimateSteps = 6;
constexpr double kFirstEstimateSeconds = 0.4;
// A change of speed is a run of at least this many steps that are all slower, or all faster. Their
// total difference must exceed both kChangeSeconds and the time of that many steps. Lower limits
// would mistake an evaluation or a hiccup for a change.
constexpr size_t kChangeSteps = 3;
constexpr double kChangeSeconds = 2;
// A speedup below this factor is not looked for. The running estimate follows it soon enough.
constexpr double kFasterMin = 1.1;

}  // namespace

// Records a step's duration, and renews the estimate. That stays 0 until there are enough steps.
void StepTimes::Add(double seconds) {
  std::shift_right(seconds_.begin(), seconds_.end(), 1);
  seconds_[0] = seconds;
  ++count_;
  steady_steps_ = std::min(steady_steps_ + 1, kKept);
  const size_t changed_steps = usual_ > 0 ? FindChange() : 0;
  if (changed_steps != 0) steady_steps_ = changed_steps;
  const double estimate = Estimate(steady_steps_);
  const bool has_enough = count_ >= kFirstEstimateSteps &&
                          estimate * static_cast<double>(count_) >= kFirstEstimateSeconds;
  if (usual_ > 0 || has_enough || is_full()) usual_ = estimate;
}

// Like `usual_`, but the steps before a recent speedup still count. Other replicas compare
// themselves with this value, so a brief speedup does not make them skip steps.
double StepTimes::Cautious() const {
  const size_t kept = std::min<uint64_t>(count_, kKept);
  return usual_ > 0 && steady_steps_ < kept ? std::max(usual_, Estimate(kept)) : usual_;
}

// The shortest of the last three steps. It follows a gradual slowdown sooner than `usual_` does.
double StepTimes::RecentLeast() const {
  return count_ < kChangeSteps ? 0 : std::min({seconds_[0], seconds_[1], seconds_[2]});
}

// Takes the smaller mean of two half-windows, so that a pause cannot inflate the estimate. The step
// between the halves is left out, so two long steps in a row cannot affect both halves either.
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

// Returns how many of the newest steps are all clearly slower or all clearly faster than before, or
// 0 if there is no such change. Some scripts take many short steps after each long one. So a
// speedup is measured against the median, and not against the mean.
size_t StepTimes::FindChange() const {
  const bool may_be_faster =
      std::max({seconds_[0], seconds_[1], seconds_[2]}) * kFasterMin < usual_;
  const double median = may_be_faster ? SteadyMedian() : 0;
  double least = INFINITY;
  double most = 0;
  for (size_t steps = 1; steps < steady_steps_; ++steps) {
    least = std::min(least, seconds_[steps - 1]);
    most = std::max(most, seconds_[steps - 1]);
    if (least <= usual_ && most >= median) break;  // neither all slower nor all faster
    const auto differ = [steps](double shorter, double longer) {
      return static_cast<double>(steps) * (longer - shorter) >=
             std::max(kChangeSeconds, kChangeSteps * shorter);
    };
    if (steps >= kChangeSteps && (differ(usual_, least) || differ(most, median))) return steps;
  }
  return 0;
}

}  // namespace weightmesh::client
