// Network: the simulator's model of links with a rate, a delay and a queue. Each node has one link
// to a central switch, or to the switch of its site, which has one uplink to the central switch.
//
// The data from one node to another is one stream, as over TCP. It carries *segments* of weights,
// and *frames*, small control messages that count as 0 bytes. A frame waits behind the segments
// that the socket has already taken. Streams share the links fairly. The daemons' gRPC calls have
// connections of their own, so they wait only in the routers' queues.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "absl/time/time.h"
#include "tests/sim/world/event_queue.h"
#include "tests/sim/world/options.h"

namespace weightmesh::sim {

class Network {
 public:
  // `queue` must outlive the network.
  Network(EventQueue* queue, const SimOptions& options);

  // False: the simulation has no links, and its transfers take SimOptions::transfer.
  bool exists() const { return !links_.empty(); }
  void SetRate(uint32_t node, double bytes_a_second);

  // Runs `arrive` when the last of `bytes` has reached `to`. If `is_cancelled` returns true when
  // their turn comes, the bytes are left out.
  void Send(uint32_t from, uint32_t to, uint64_t bytes, EventQueue::Task arrive,
            std::function<bool()> is_cancelled);
  // Drops what the two nodes have not sent each other yet.
  void Drop(uint32_t a, uint32_t b);
  // How long a packet outside the streams, such as a gRPC call, takes at this moment.
  absl::Duration PacketDelay(uint32_t from, uint32_t to) const;

  uint64_t bytes_sent() const { return bytes_sent_; }
  uint64_t bytes_from(uint32_t node) const { return bytes_up_[node]; }
  uint64_t bytes_to(uint32_t node) const { return bytes_down_[node]; }
  // What was given to the uplink of the site of `node`, in each direction. REQUIRES: it has one.
  uint64_t bytes_out_of_site(uint32_t node) const { return bytes_up_[*uplink_of_[node]]; }
  uint64_t bytes_into_site(uint32_t node) const { return bytes_down_[*uplink_of_[node]]; }

 private:
  struct Message {
    double bytes_left = 0;
    EventQueue::Task arrive;
    std::function<bool()> is_cancelled;  // null for a frame
  };
  struct Stream {
    std::deque<Message> messages;  // never empty
    double bytes_left = 0;
    double rate = 0;
  };

  // Calls `visit` with the links on `node`'s half of the path to `other`: its own link, and its
  // site's uplink if `other` is outside that site.
  template <typename Visit>
  void VisitLeg(uint32_t node, uint32_t other, const Visit& visit) const {
    visit(node);
    const std::optional<uint32_t>& uplink = uplink_of_[node];
    if (uplink.has_value() && uplink != uplink_of_[other]) visit(*uplink);
  }
  // The one-way delay of the path's links, without any queueing.
  absl::Duration Distance(uint32_t from, uint32_t to) const;
  // Accounts for the bytes sent since `advanced_at_`, and schedules finished messages' arrival.
  void Advance();
  // Sets each stream's rate, by max-min fairness.
  void ShareLinks();
  // Recomputes the rates, and sets a timer for the next message that will finish.
  void Schedule();

  EventQueue* const queue_;
  std::vector<SimLink> links_;                      // those of the nodes, then the uplinks
  std::vector<std::optional<uint32_t>> uplink_of_;  // by node
  std::vector<uint64_t> bytes_up_;                  // by link
  std::vector<uint64_t> bytes_down_;
  std::map<std::pair<uint32_t, uint32_t>, Stream> streams_;  // by sender and receiver
  absl::Time advanced_at_;
  uint64_t schedule_ = 0;  // numbers the wake-up timers; only the newest is valid
  uint64_t bytes_sent_ = 0;
};

}  // namespace weightmesh::sim
