// StepTimes: a robust estimate of how long a replica's training step takes, from its last steps.
// Replicas compare these estimates, and one that is slower than the others skips steps. A wrong
// estimate would therefore either waste training or make the others wait.
//
// One or two long steps, such as an evaluation, do not change the estimate, and neither does noise.
// After a lasting change of speed the earlier steps are forgotten, so it follows within a few
// steps.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace weightmesh::client {

class StepTimes {
 public:
  // How many steps are remembered. More would average out more noise, but follow a gradual drift
  // later.
  static constexpr size_t kKept = 60;

  void Add(double seconds);

  // The estimate in seconds, or 0 until there are enough steps.
  double Usual() const { return usual_; }
  // Like Usual, but slow to believe a speedup. Other replicas compare themselves with this value.
  double Cautious() const;
  // The shortest of the last few steps. It follows a gradual slowdown sooner than Usual does.
  double RecentLeast() const;
  // The steps since the last change of speed, at most kKept.
  size_t steady_steps() const { return steady_steps_; }
  bool is_full() const { return count_ >= kKept; }

 private:
  // The step time according to the newest `steps` steps.
  double Estimate(size_t steps) const;
  double SteadyMedian() const;
  // Returns how many of the newest steps show a change of speed, or 0 if there is none.
  size_t FindChange() const;

  std::array<double, kKept> seconds_ = {};  // the newest first
  uint64_t count_ = 0;
  size_t steady_steps_ = 0;
  double usual_ = 0;
};

}  // namespace weightmesh::client
