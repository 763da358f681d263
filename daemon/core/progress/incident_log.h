// IncidentLog: remembers which bottlenecks have limited a run, and for how long, for the summary
// that the user sees at its end. It is fed the current findings about once a second. A *finding* is
// a Bottleneck, with a text such as:
//
//   limited by the link of node-b: the trainers wait 28 % of the time
//
// All findings of one kind about one machine form one *incident*, whatever their figures. The
// machine's stalls, in which it makes no steps at all, form a separate one.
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
  // `found` is a result of FindBottlenecks, with the main finding first. It has held for `seconds`.
  void Add(const std::vector<Bottleneck>& found, double seconds);

  // The run's usual bottleneck: the longest incident of the kind that was the main one for longest.
  Bottleneck Usual() const;
  // Up to kIncidentsListedMax incidents that name a machine, the longest first. Each has held for
  // at least 15 s and 2 % of the logged time, or is a stall for which the others have waited.
  std::vector<Incident> List() const;

 private:
  struct Entry : Incident {
    // Its last findings, while it is current. The figures in a finding fade for some seconds after
    // its cause is gone, so an incident that ends keeps the oldest of these.
    std::deque<Bottleneck> recent = {};

    // Makes `finding` the one that the user is shown, unless the present one says more.
    void UpdateText(const Bottleneck& finding);
  };

  // The incident to which `finding` belongs. In a full log a new one replaces the last.
  Entry& FindOrAdd(const Bottleneck& finding);

  std::vector<Entry> incidents_;  // the longest first
  // For each kind of bottleneck, how long it was the main one.
  std::array<double, Bottleneck::kKinds> main_seconds_ = {};
  double seconds_ = 0;  // of all findings so far
};

}  // namespace weightmesh
