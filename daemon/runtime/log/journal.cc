// Keeps the newest events, in order.
#include "daemon/runtime/log/journal.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "daemon/core/base/clean_text.h"

namespace weightmesh {

void Journal::Add(absl::Time at, bool warning, std::string text) {
  // The page shows the text as it is. The ellipsis of a text that is cut must fit the limit, too.
  const bool fits = text.size() <= kTextBytesMax;
  text = CleanText(text, fits ? kTextBytesMax : kTextBytesMax - std::strlen("…"));
  events_.push_back(MeshEvent{++last_sequence_, at, warning, std::move(text)});
  if (events_.size() > kEventsKept) events_.pop_front();
}

EventsReport Journal::After(uint64_t after) const {
  EventsReport report;
  report.last_sequence = last_sequence_;
  for (const MeshEvent& event : events_) {
    if (event.sequence > after) report.events.push_back(event);
  }
  if (after < last_sequence_) report.lost = last_sequence_ - after - report.events.size();
  return report;
}

}  // namespace weightmesh
