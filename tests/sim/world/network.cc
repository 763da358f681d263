// Streams as fluids: their rates change only when a stream begins or ends.
#include "tests/sim/world/network.h"

#include <algorithm>
#include <limits>

namespace weightmesh::sim {

void Network::SetRate(uint32_t node, double bytes_a_second) {
  Advance();
  links_[node].bytes_a_second = bytes_a_second;
  Schedule();
}

void Network::Send(uint32_t from, uint32_t to, uint64_t bytes, EventQueue::Task arrive,
                   std::function<bool()> is_cancelled) {
  bytes_sent_ += bytes;
  const bool begins = !streams_.contains({from, to});
  if (begins && bytes == 0) return queue_->After(Distance(from, to), std::move(arrive));
  if (begins) Advance();
  Stream& stream = streams_[{from, to}];
  // A socket takes about two round trips of data. A frame overtakes the rest, but no other frame.
  const double socket_bytes = 64e3 + 4 * stream.rate * absl::ToDoubleSeconds(Distance(from, to));
  auto place = stream.messages.end();
  for (double before = stream.bytes_left; bytes == 0 && place - stream.messages.begin() > 1;
       --place) {
    before -= std::prev(place)->bytes_left;
    if (std::prev(place)->bytes_left == 0 || before < socket_bytes) break;
  }
  stream.messages.insert(place,
                         {static_cast<double>(bytes), std::move(arrive), std::move(is_cancelled)});
  stream.bytes_left += static_cast<double>(bytes);
  if (begins) Schedule();
}

void Network::Drop(uint32_t a, uint32_t b) {
  if (streams_.empty()) return;
  Advance();
  streams_.erase({a, b});
  streams_.erase({b, a});
  Schedule();
}

// Senders fill a router's queue as far as they have data.
absl::Duration Network::PacketDelay(uint32_t from, uint32_t to) const {
  if (!exists() || from == to) return absl::ZeroDuration();
  double backlog = 0;
  for (const auto& [ends, stream] : streams_) backlog += ends.second == to ? stream.bytes_left : 0;
  return Distance(from, to) +
         std::min(links_[to].queue_max, absl::Seconds(backlog / links_[to].bytes_a_second));
}

void Network::Advance() {
  const absl::Time now = queue_->now();
  const double seconds = absl::ToDoubleSeconds(now - std::exchange(advanced_at_, now));
  for (auto& [ends, stream] : streams_) {
    stream.messages.front().bytes_left -= stream.rate * seconds;
    stream.bytes_left -= stream.rate * seconds;
    while (!stream.messages.empty()) {
      Message& first = stream.messages.front();
      if (first.bytes_left >= 1 && !first.is_cancelled()) break;
      stream.bytes_left -= first.bytes_left;
      queue_->After(Distance(ends.first, ends.second), std::move(first.arrive));
      stream.messages.pop_front();
    }
  }
  std::erase_if(streams_, [](const auto& entry) { return entry.second.messages.empty(); });
}

// Max-min fairness: the streams of the fullest link get equal shares, then those of the next one.
void Network::ShareLinks() {
  struct Direction {
    double free = 0;
    int streams = 0;
    double share() const { return free / streams; }
  };
  std::vector<Direction> up(links_.size());
  for (size_t node = 0; node < links_.size(); ++node) up[node].free = links_[node].bytes_a_second;
  std::vector<Direction> down = up;
  for (auto& [ends, stream] : streams_) {
    stream.rate = 0;
    ++up[ends.first].streams;
    ++down[ends.second].streams;
  }
  const auto share_of = [&](const auto& ends) {
    return std::min(up[ends.first].share(), down[ends.second].share());
  };
  for (size_t left = streams_.size(); left > 0;) {
    double least = std::numeric_limits<double>::infinity();
    for (const auto& [ends, stream] : streams_) {
      if (stream.rate == 0) least = std::min(least, share_of(ends));
    }
    for (auto& [ends, stream] : streams_) {
      if (stream.rate > 0 || share_of(ends) > least * (1 + 1e-9)) continue;
      stream.rate = least;
      --left;
      for (Direction* direction : {&up[ends.first], &down[ends.second]}) {
        direction->free -= least;
        --direction->streams;
      }
    }
  }
}

void Network::Schedule() {
  ++schedule_;
  if (streams_.empty()) return;
  ShareLinks();
  double seconds = std::numeric_limits<double>::infinity();
  for (const auto& [ends, stream] : streams_) {
    seconds = std::min(seconds, stream.messages.front().bytes_left / stream.rate);
  }
  queue_->After(absl::Seconds(seconds) + absl::Nanoseconds(1), [this, schedule = schedule_] {
    if (schedule != schedule_) return;
    Advance();
    Schedule();
  });
}

}  // namespace weightmesh::sim
