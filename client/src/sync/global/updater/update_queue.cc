// The priority queue that says which slices of the model (*segments*) should send a weight update
// after a training step. A model can have many thousands, so no operation scans them all.
//
// Each segment sends its updates to one replica, its *owner*, and an update is *open* until the
// owner's answer arrives. Each owner's segments form a *queue*, sorted by rank, which is split into
// a *window* of the first few and the *rest*. Only segments in a window may send, which limits the
// traffic to each owner. A segment in a window without an open update is *idle*, and is *due* once
// the sync interval has passed. Times are in training steps.
//
// After each training step the caller passes its news to SetRank and Set, calls Fit, and then reads
// Due. The caller chooses the ranks: normally the segment that was synced longest ago comes first.
//
// `entries_` has each segment's queue, its position there (`rank`), and its timing: `sent_at` is
// its last update, the interval counts from `free_at`, and `is_first` means that it has never sent.
// The rest are indexes. Each change removes a segment from them, edits it, and adds it again.
// - `idle_`: the idle segments by `free_at`, in [0] if they have sent before, and otherwise in [1].
// - `open_since_`, `free_since_` and each queue's `sent_at`: how many segments have each time.
// - `first_unsent_`: the lowest segment that has never sent.
#include "client/src/sync/global/updater/update_queue.h"

#include <algorithm>
#include <cmath>

#include "proto/invariant.h"

namespace weightmesh::client::global {

UpdateQueue::UpdateQueue(uint32_t segments) : entries_(segments) {}

// Adds the segment's times to the sorted tallies (`change` = 1), or removes them (-1). The tallies
// give the oldest time at once.
void UpdateQueue::CountTimes(uint32_t segment, int change) {
  const auto count = [change](TimeCounts& tally, double time) {
    tally[time] += change;
    if (tally[time] == 0) tally.erase(time);
  };
  const Entry& entry = entries_[segment];
  if (entry.queue != nullptr) count(entry.queue->sent_at, entry.timing.sent_at);
  if (entry.timing.is_first) return;
  if (entry.timing.is_open) {
    count(open_since_, entry.timing.sent_at);
  } else {
    count(free_since_, entry.timing.free_at);
  }
}

// Adds the segment to the idle ones (`change` = 1), or removes it (-1), if it is idle. Segments
// that have never sent are due by another rule, so they have their own set.
void UpdateQueue::CountIfIdle(uint32_t segment, int change) {
  const Entry& entry = entries_[segment];
  if (!entry.is_in_window || entry.timing.is_open) return;
  auto& idle = idle_[entry.timing.is_first ? 1 : 0];
  const std::pair key(entry.timing.free_at, segment);
  if (change > 0) {
    idle.insert(key);
  } else {
    idle.erase(key);
  }
}

// Replaces the segment's times, as when it sends an update or gets the answer.
void UpdateQueue::Set(uint32_t segment, const SegmentTiming& timing) {
  CountTimes(segment, -1);
  CountIfIdle(segment, -1);
  entries_[segment].timing = timing;
  CountTimes(segment, 1);
  CountIfIdle(segment, 1);
  while (first_unsent_ < entries_.size() && !Of(first_unsent_).is_first) ++first_unsent_;
}

// Puts the segment into the `rest` of its owner. Fit then moves it into the window if it belongs
// there.
void UpdateQueue::SetRank(uint32_t segment, PeerId owner, const Rank& rank) {
  Entry& entry = entries_[segment];
  OwnerQueue* const queue = &queues_[owner];
  if (entry.queue == queue && *entry.rank == rank) return;
  CountIfIdle(segment, -1);
  if (entry.queue != nullptr) {
    std::set<Rank>& old_set = entry.is_in_window ? entry.queue->window : entry.queue->rest;
    old_set.erase(entry.rank);
  }
  entry.rank = queue->rest.insert(queue->rest.end(), rank);
  entry.is_in_window = false;
  if (entry.queue == queue) return;
  CountTimes(segment, -1);
  entry.queue = queue;
  CountTimes(segment, 1);
}

// Moves the first segment of the rest into the window, or the last one of the window into the rest.
void UpdateQueue::MoveOver(OwnerQueue* queue, bool into_window) {
  std::set<Rank>& window = queue->window;
  std::set<Rank>& rest = queue->rest;
  const auto rank = into_window ? window.insert(window.end(), rest.extract(rest.begin()))
                                : rest.insert(rest.begin(), window.extract(--window.end()));
  const uint32_t segment = std::get<2>(*rank);
  CountIfIdle(segment, -1);
  entries_[segment].rank = rank;
  entries_[segment].is_in_window = into_window;
  CountIfIdle(segment, 1);
}

// Makes each owner's window hold its `window` lowest ranks, and drops owners without segments.
void UpdateQueue::Fit(size_t window) {
  std::erase_if(queues_, [](const auto& each) { return each.second.sent_at.empty(); });
  for (auto& [owner, queue] : queues_) {
    while (true) {
      while (queue.window.size() > window) MoveOver(&queue, /*into_window=*/false);
      if (queue.rest.empty()) break;
      const bool is_full = queue.window.size() == window;
      // If a full window lacks a lower rank, that moves in, and the next iteration evicts the
      // highest.
      if (is_full && *queue.window.rbegin() < *queue.rest.begin()) break;
      MoveOver(&queue, /*into_window=*/true);
    }
    WEIGHTMESH_INVARIANT(queue.window.size() ==
                         std::min(window, queue.window.size() + queue.rest.size()));
  }
}

// The step from which the segment may send. The first updates are spread over one interval, so that
// the segments do not all sync in one step.
double UpdateQueue::DueAt(uint32_t segment, double interval) const {
  const SegmentTiming& timing = Of(segment);
  return timing.is_first ? 1 + std::floor(interval * segment / static_cast<double>(entries_.size()))
                         : timing.free_at + interval;
}

// Returns the idle segments that are due, by rank. The segment's number is the last part of a Rank.
std::vector<uint32_t> UpdateQueue::Due(double now, double interval) const {
  std::vector<Rank> ranks;
  for (const auto& idle : idle_) {
    for (const auto& [free_at, segment] : idle) {
      // Both sets are in the order of DueAt, so no later segment is due either.
      if (now < DueAt(segment, interval)) break;
      ranks.push_back(*entries_[segment].rank);
    }
  }
  std::ranges::sort(ranks);
  std::vector<uint32_t> due(ranks.size());
  std::ranges::transform(ranks, due.begin(), [](const Rank& rank) { return std::get<2>(rank); });
  return due;
}

// Whether the network holds any segment back: an update of an earlier step is still open, or a
// segment was due at an earlier step and has not sent.
bool UpdateQueue::IsAnyLate(double now, double interval) const {
  const bool is_answer_late = !open_since_.empty() && open_since_.begin()->first < now;
  const bool is_update_late = !free_since_.empty() && free_since_.begin()->first + interval < now;
  const bool is_first_update_late =
      first_unsent_ < entries_.size() && DueAt(first_unsent_, interval) < now;
  return is_answer_late || is_update_late || is_first_update_late;
}

// Whether at least half of the owners have a segment that has not sent since `time`.
bool UpdateQueue::HaveMostOwnersWaitedSince(double time) const {
  const auto count = std::ranges::count_if(
      queues_, [time](const auto& each) { return each.second.sent_at.begin()->first <= time; });
  return count > 0 && 2 * count >= std::ssize(queues_);
}

}  // namespace weightmesh::client::global
