// BestOf: the shortest time of each of several functions that run in turn.
//
// On a shared machine disturbances only add time, and they come in waves. So the functions that are
// compared run in turn, and the shortest time of each counts.
#pragma once

#include <algorithm>
#include <chrono>
#include <ctime>
#include <functional>
#include <limits>
#include <vector>

namespace weightmesh::bench {

inline double SecondsOf(const std::function<void()>& work) {
  const auto begun = std::chrono::steady_clock::now();
  work();
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begun).count();
}

// Seconds of each. Each runs once before that, unmeasured, to touch its memory and start threads.
inline std::vector<double> BestOf(int tries, const std::vector<std::function<void()>>& works) {
  std::vector<double> best(works.size(), std::numeric_limits<double>::infinity());
  for (const auto& work : works) work();
  for (int k = 0; k < tries; ++k) {
    for (size_t i = 0; i < works.size(); ++i) best[i] = std::min(best[i], SecondsOf(works[i]));
  }
  return best;
}

// Lowers `*best` to the CPU time of `work`.
template <typename Work>
void TimeOnCpu(double* best, const Work& work) {
  const auto now = [] {
    timespec time = {};
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
  };
  const double begun = now();
  work();
  *best = std::min(*best, now() - begun);
}

}  // namespace weightmesh::bench
