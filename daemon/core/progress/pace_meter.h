// PaceMeter: the recent Pace of one local replica, from its trainer's totals. Pure.
#pragma once

#include <cstdint>
#include <deque>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/run/run.h"
#include "proto/effort.h"

namespace weightmesh {

class PaceMeter {
 public:
  void Add(absl::Time now, const steering::Effort& effort, const ReplicaStatistics& statistics);
  // Without the fields about links. REQUIRES: Add was called.
  Pace Read(absl::Time now, const RoundView& view) const;

 private:
  struct Sample {
    absl::Time at;
    steering::Effort effort;
    uint64_t bytes_sent = 0;
    uint64_t bytes_received = 0;
    std::vector<uint64_t> from = {};  // by number in the run's roster
  };

  void ReadSources(const RoundView& view, Pace* pace) const;

  std::deque<Sample> samples_;
  std::optional<float> loss_;
};

}  // namespace weightmesh
