// Schedule: names, for every round and segment, the replica that each replica pulls from. All nodes
// compute the same. Pure.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/run/view.h"

namespace weightmesh {

// One replica's partners for one segment of one round, as ranks in the view. A replica that is
// alone in the view is its own source and sink.
struct Partners {
  uint32_t source = 0;  // the replica pulls from this one
  uint32_t sink = 0;    // this one pulls from the replica
};

// A schedule has no state except caches. It must not be shared among threads.
class Schedule {
 public:
  virtual ~Schedule() = default;

  // The most peers that a replica can have among `replicas`; at least 1.
  virtual uint32_t PeersMax(uint32_t replicas) const { return std::max(replicas, 2u) - 1; }

  // The nth partners (from 0) of the replica with this rank. Each replica is the nth source of
  // exactly one sink. In a view of two or more, no replica is its own source.
  // REQUIRES: rank < view.size(), nth < PeersMax(view.size()).
  virtual Partners PartnersOf(const View& view, Round round, SegmentId segment, uint32_t rank,
                              uint32_t nth) = 0;

  // Whether the source is uniformly random among the other replicas. Then (n-1)/(2n)·mean
  // |x_i - x_source|² estimates the consensus distance without bias. Otherwise it is only a bound.
  // In a view with sites it is uniform within each site (core/sink/site_distance.h).
  virtual bool source_is_uniform() const = 0;
};

// `seed` is RunConfig.seed.
std::unique_ptr<Schedule> MakeSchedule(ScheduleKind kind, uint64_t seed);

}  // namespace weightmesh
