// IncidentLog: remembers which bottlenecks have limited a run, and for how long, for the summary
// that the user sees at its end. Pure.
#pragma once

#include <array>
#include <cstddef>
#include <deque>
#include <vector>

#include "daemon/core/messages/progress.h"

namespace weightmesh {

// How many incidents the user is shown, and how many are remembered. Those that are not shown yet
// may still become the longest.
constexpr size_t kIncidentsListedMax = 8;
constexpr size_t kIncidentsKeptMax = 256;

class IncidentLog {
 public:
  // `found` is a result of FindBottlenecks, and has held for `seconds`.
  void Add(const std::vector<Bottleneck>& found, double seconds);

  // The longest finding of the kind that was most often the main one.
  Bottleneck Usual() const;
  // The stalls and the lasting bottlenecks of single machines, the longest first.
  std::vector<Incident> List() const;

 private:
  struct Entry : Incident {
    std::deque<Bottleneck> recent = {};  // the last findings; empty unless it is current
  };

  std::vector<Entry> incidents_;                              // the longest first
  std::array<double, Bottleneck::kKinds> main_seconds_ = {};  // by kind
  double seconds_ = 0;
};

}  // namespace weightmesh
