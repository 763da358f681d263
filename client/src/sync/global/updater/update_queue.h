// UpdateQueue: the priority queue from which the Schedule (schedule.h) reads which segments should
// send an update.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. An update is *open* until its outer step
// arrives.
//
// The queue records when each segment last sent an update, and keeps each owner's segments sorted
// by rank. The first few of an owner form its *window*, and only those may send. So a training step
// touches only the segments that are due, and never scans all.
//
// Times are steps of the run since the Schedule's restart.
//
// Invariant after Fit: each window is as full as its owner's segments allow, and holds the lowest
// ranks.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <tuple>
#include <vector>

#include "client/src/sync/global/format/message.h"

namespace weightmesh::client::global {

struct SegmentTiming {
  double sent_at = 0;     // when its last update was sent
  double free_at = 0;     // the sync interval counts from here
  double settled_at = 0;  // when the last update that has got its step was sent
  bool is_open = false;   // its last update still waits for its step
  bool is_first = true;   // it has never sent an update
};

class UpdateQueue {
 public:
  // Lower ranks send first. The parts are a priority that only a slow replica uses, the training
  // step of the segment's last outer step, and the segment's number.
  using Rank = std::tuple<double, uint64_t, uint32_t>;

  explicit UpdateQueue(uint32_t segments);

  const SegmentTiming& Of(uint32_t segment) const { return entries_[segment].timing; }
  void Set(uint32_t segment, const SegmentTiming& timing);
  // Sets the segment's owner and rank. Call Fit after a batch of these calls.
  void SetRank(uint32_t segment, PeerId owner, const Rank& rank);
  // Resizes all windows to `window` segments.
  void Fit(size_t window);

  // The segments in the windows that are not open, and whose `interval` has passed, by rank.
  std::vector<uint32_t> Due(double now, double interval) const;
  // Whether any segment has been open or due since before `now`, which shows that the network is
  // the limit.
  bool IsAnyLate(double now, double interval) const;
  // Whether at least half of the owners have a segment that was not sent after `time`.
  bool HaveMostOwnersWaitedSince(double time) const;

 private:
  using TimeCounts = std::map<double, uint32_t>;  // how many segments have each time
  struct OwnerQueue {
    std::set<Rank> window;
    std::set<Rank> rest;
    TimeCounts sent_at;  // of all the owner's segments
  };
  struct Entry {
    SegmentTiming timing;
    OwnerQueue* queue = nullptr;    // its owner's queue; null until the first SetRank
    std::set<Rank>::iterator rank;  // in that queue's `window` or `rest`
    bool is_in_window = false;
  };

  // free_at + interval. First updates are instead spread over one interval, by segment number.
  double DueAt(uint32_t segment, double interval) const;
  // These two add the segment to the indexes below with 1, and remove it with -1.
  void CountTimes(uint32_t segment, int change);
  void CountIfIdle(uint32_t segment, int change);
  // Moves the first segment of `rest` into the window, or the last one of the window out of it.
  void MoveOver(OwnerQueue* queue, bool into_window);

  std::vector<Entry> entries_;
  std::map<PeerId, OwnerQueue> queues_;  // by owner
  // The segments in the windows that are not open, as (free_at, segment). Those that have never
  // sent are due by another rule, so they have the second set.
  std::array<std::set<std::pair<double, uint32_t>>, 2> idle_;
  TimeCounts open_since_;      // sent_at of the open segments
  TimeCounts free_since_;      // free_at of the others, unless they have never sent
  uint32_t first_unsent_ = 0;  // the lowest segment that has never sent
};

}  // namespace weightmesh::client::global
