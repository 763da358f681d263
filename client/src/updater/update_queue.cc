// Maintains the sorted sets from which the Schedule reads the segments that are due to send an
// update (update_queue.h). Each change removes a segment from the indexes, edits it, and adds it
// again, which takes logarithmic time.
#include "client/src/updater/update_queue.h"

#include <algorithm>
#include <cmath>

#include "proto/invariant.h"

namespace weightmesh::client::global {

UpdateQueue::UpdateQueue(uint32_t segments) : entries_(segments) {}

void UpdateQueue::CountTimes(uint32_t segment, int change) {
  const auto count = [change](TimeCounts& tally, double time) {
    if ((tally[time] += change) == 0) tally.erase(time);
  };
  const Entry& entry = entries_[segment];
  if (entry.line != nullptr) count(entry.line->sent_at, entry.timing.sent_at);
  if (entry.timing.is_first) return;
  entry.timing.is_open ? count(open_since_, entry.timing.sent_at)
                       : count(free_since_, entry.timing.free_at);
}

void UpdateQueue::CountIfIdle(uint32_t segment, int change) {
  const Entry& entry = entries_[segment];
  if (!entry.is_in_window || entry.timing.is_open) return;
  auto& idle = idle_[entry.timing.is_first ? 1 : 0];
  const std::pair key(entry.timing.free_at, segment);
  change > 0 ? (void)idle.insert(key) : (void)idle.erase(key);
}

void UpdateQueue::Set(uint32_t segment, const SegmentTiming& timing) {
  CountTimes(segment, -1);
  CountIfIdle(segment, -1);
  entries_[segment].timing = timing;
  CountTimes(segment, 1);
  CountIfIdle(segment, 1);
  while (first_unsent_ < entries_.size() && !Of(first_unsent_).is_first) ++first_unsent_;
}

void UpdateQueue::SetRank(uint32_t segment, PeerId owner, const Rank& rank) {
  Entry& entry = entries_[segment];
  OwnerQueue* const line = &lines_[owner];
  if (entry.line == line && *entry.rank == rank) return;
  CountIfIdle(segment, -1);
  if (entry.line != nullptr)
    (entry.is_in_window ? entry.line->window : entry.line->rest).erase(entry.rank);
  entry.rank = line->rest.insert(line->rest.end(), rank);
  entry.is_in_window = false;
  if (entry.line == line) return;
  CountTimes(segment, -1);
  entry.line = line;
  CountTimes(segment, 1);
}

void UpdateQueue::MoveOver(OwnerQueue* line, bool into_window) {
  auto& [window, rest, sent_at] = *line;
  const auto rank = into_window ? window.insert(window.end(), rest.extract(rest.begin()))
                                : rest.insert(rest.begin(), window.extract(--window.end()));
  const uint32_t segment = std::get<2>(*rank);
  CountIfIdle(segment, -1);
  entries_[segment].rank = rank;
  entries_[segment].is_in_window = into_window;
  CountIfIdle(segment, 1);
}

void UpdateQueue::Fit(size_t window) {
  std::erase_if(lines_, [](const auto& each) { return each.second.sent_at.empty(); });
  for (auto& [owner, line] : lines_) {
    for (;; MoveOver(&line, /*into_window=*/true)) {
      while (line.window.size() > window) MoveOver(&line, /*into_window=*/false);
      if (line.rest.empty()) break;
      if (line.window.size() == window && *line.window.rbegin() < *line.rest.begin()) break;
    }
    WEIGHTMESH_INVARIANT(line.window.size() ==
                         std::min(window, line.window.size() + line.rest.size()));
  }
}

// The first updates are spread over one interval, so that the segments do not all sync in one step.
double UpdateQueue::DueAt(uint32_t segment, double interval) const {
  const SegmentTiming& timing = Of(segment);
  return timing.is_first ? 1 + std::floor(interval * segment / static_cast<double>(entries_.size()))
                         : timing.free_at + interval;
}

std::vector<uint32_t> UpdateQueue::Due(double now, double interval) const {
  std::vector<Rank> ranks;
  for (const auto& idle : idle_) {
    for (const auto& [free_at, segment] : idle) {
      if (now < DueAt(segment, interval)) break;
      ranks.push_back(*entries_[segment].rank);
    }
  }
  std::ranges::sort(ranks);
  std::vector<uint32_t> due(ranks.size());
  std::ranges::transform(ranks, due.begin(), [](const Rank& rank) { return std::get<2>(rank); });
  return due;
}

bool UpdateQueue::IsAnyLate(double now, double interval) const {
  return (!open_since_.empty() && open_since_.begin()->first < now) ||
         (!free_since_.empty() && free_since_.begin()->first + interval < now) ||
         (first_unsent_ < entries_.size() && DueAt(first_unsent_, interval) < now);
}

bool UpdateQueue::HaveMostOwnersWaitedSince(double time) const {
  const auto count = std::ranges::count_if(
      lines_, [time](const auto& each) { return each.second.sent_at.begin()->first <= time; });
  return count > 0 && 2 * count >= std::ssize(lines_);
}

}  // namespace weightmesh::client::global
