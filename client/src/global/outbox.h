// Outbox: the queues of the global model's outgoing messages, one for each peer. It packs them into
// datagrams, and knows which segments' values are still queued or in flight, so that callers do not
// send them twice. It has no clock or I/O.
//
// Invariant: a peer has a Queue only while it has queued messages or datagrams in flight.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "client/src/global/message.h"

namespace weightmesh::client::global {

class Outbox {
 public:
  // Messages beyond `queued_max` for one peer are dropped, as if the network had lost them.
  explicit Outbox(size_t queued_max) : queued_max_(queued_max) {}

  void Post(PeerId to, Message message);
  // Overtakes all queued messages.
  void PostFirst(PeerId to, const HelloMessage& message);
  // Removes the queued messages for which `is_obsolete` is true.
  void Withdraw(PeerId to, const std::function<bool(const Message&)>& is_obsolete);
  // Drops what is queued for a replica that is gone.
  void Forget(PeerId peer) { queues_.erase(peer); }

  struct Limits {
    size_t datagrams = 1;                 // the most that may be in flight to one peer
    std::function<size_t(PeerId)> bytes;  // the size limit of a datagram with several messages
    bool wants_full = false;  // more messages are about to come, so only full datagrams leave
  };
  // Returns the next datagram, for the peer that has waited longest. The caller chooses `ticket`,
  // and passes it to Sent later.
  std::optional<std::pair<PeerId, Datagram>> Take(uint32_t ticket, const Limits& limits);
  // The datagram has arrived, or is lost.
  void Sent(uint32_t ticket);

  // The total size of all messages posted so far.
  uint64_t posted_bytes() const { return posted_bytes_; }
  // How many messages with values of `segment` are queued or on their way.
  uint32_t Unsent(PeerId to, uint32_t segment) const;
  // Whether that holds for any segment.
  bool HasValues(PeerId to) const { return !IsEmpty(to) && !queues_.at(to).unsent.empty(); }
  bool IsEmpty(PeerId to) const { return !queues_.contains(to); }

 private:
  struct Queue {
    // Each with posted_bytes_ as its sequence number.
    std::deque<std::pair<uint64_t, Message>> messages;
    // In flight, by ticket: their values' segments.
    std::map<uint32_t, std::vector<uint32_t>> datagrams;
    std::map<uint32_t, uint32_t> unsent;  // by segment: what Unsent returns
    size_t bytes = 0;                     // BytesMax of the messages
  };

  const size_t queued_max_;
  std::map<PeerId, Queue> queues_;
  std::map<uint32_t, PeerId> tickets_;
  uint64_t posted_bytes_ = 0;
};

}  // namespace weightmesh::client::global
