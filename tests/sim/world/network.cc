// The simulator's network (network.h). It models each stream as a fluid, whose rate is its fair
// share of the links on its way. Rates are recomputed only when a stream begins or ends, so a large
// transfer costs few events.
#include "tests/sim/world/network.h"

#include <algorithm>
#include <limits>

namespace weightmesh::sim {

Network::Network(EventQueue* queue, const SimOptions& options)
    : queue_(queue), links_(options.links), uplink_of_(links_.size()) {
  for (const auto& [site, uplink] : options.uplinks) {
    for (size_t node = 0; node < std::min(uplink_of_.size(), options.sites.size()); ++node) {
      if (options.sites[node] == site) uplink_of_[node] = links_.size();
    }
    links_.push_back(uplink);
  }
  bytes_up_.resize(links_.size());
  bytes_down_.resize(links_.size());
}

absl::Duration Network::Distance(uint32_t from, uint32_t to) const {
  absl::Duration distance;
  VisitLeg(from, to, [&](uint32_t link) { distance += links_[link].delay; });
  VisitLeg(to, from, [&](uint32_t link) { distance += links_[link].delay; });
  return distance;
}

void Network::SetRate(uint32_t node, double bytes_a_second) {
  Advance();
  links_[node].bytes_a_second = bytes_a_second;
  Schedule();
}

void Network::Send(uint32_t from, uint32_t to, uint64_t bytes, EventQueue::Task arrive,
                   std::function<bool()> is_cancelled) {
  bytes_sent_ += bytes;
  VisitLeg(from, to, [&](uint32_t link) { bytes_up_[link] += bytes; });
  VisitLeg(to, from, [&](uint32_t link) { bytes_down_[link] += bytes; });
  const bool is_new_stream = !streams_.contains({from, to});
  if (is_new_stream && bytes == 0) return queue_->After(Distance(from, to), std::move(arrive));
  if (is_new_stream) Advance();
  Stream& stream = streams_[{from, to}];
  // A socket buffers about two round trips of data. A control frame (0 bytes) overtakes the data
  // that is queued beyond that, but never another frame.
  const double socket_bytes = 64e3 + 4 * stream.rate * absl::ToDoubleSeconds(Distance(from, to));
  auto place = stream.messages.end();
  for (double bytes_ahead = stream.bytes_left; bytes == 0 && place - stream.messages.begin() > 1;
       --place) {
    bytes_ahead -= std::prev(place)->bytes_left;
    if (std::prev(place)->bytes_left == 0 || bytes_ahead < socket_bytes) break;
  }
  stream.messages.insert(place,
                         {static_cast<double>(bytes), std::move(arrive), std::move(is_cancelled)});
  stream.bytes_left += static_cast<double>(bytes);
  if (is_new_stream) Schedule();
}

void Network::Drop(uint32_t a, uint32_t b) {
  if (streams_.empty()) return;
  Advance();
  streams_.erase({a, b});
  streams_.erase({b, a});
  Schedule();
}

// The delay of the links, plus that of the routers' queues. The streams fill each queue with their
// backlog, up to its limit.
absl::Duration Network::PacketDelay(uint32_t from, uint32_t to) const {
  if (!exists() || from == to) return absl::ZeroDuration();
  absl::Duration delay = Distance(from, to);
  VisitLeg(to, from, [&](uint32_t link) {
    double backlog = 0;
    for (const auto& entry : streams_) {
      VisitLeg(entry.first.second, entry.first.first,
               [&](uint32_t passed) { backlog += passed == link ? entry.second.bytes_left : 0; });
    }
    delay += std::min(links_[link].queue_max, absl::Seconds(backlog / links_[link].bytes_a_second));
  });
  return delay;
}

// Accounts for the bytes sent since the last call, and schedules the arrival of finished messages.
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
  for (size_t link = 0; link < links_.size(); ++link) up[link].free = links_[link].bytes_a_second;
  std::vector<Direction> down = up;
  for (size_t link = 0; link < links_.size(); ++link) up[link].free *= links_[link].sending_part;
  const auto along = [&](const auto& ends, const auto& visit) {
    VisitLeg(ends.first, ends.second, [&](uint32_t link) { visit(up[link]); });
    VisitLeg(ends.second, ends.first, [&](uint32_t link) { visit(down[link]); });
  };
  for (auto& [ends, stream] : streams_) {
    stream.rate = 0;
    along(ends, [](Direction& direction) { ++direction.streams; });
  }
  const auto share_of = [&](const auto& ends) {
    double share = std::numeric_limits<double>::infinity();
    along(ends, [&share](const Direction& each) { share = std::min(share, each.share()); });
    return share;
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
      along(ends, [least](Direction& direction) {
        direction.free -= least;
        --direction.streams;
      });
    }
  }
}

// Recomputes the rates, and sets a timer for the next message that will finish.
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
