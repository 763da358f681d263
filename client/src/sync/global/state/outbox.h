// Outbox: the queues of outgoing messages, one for each peer, with which a replica syncs the model.
// The sync protocol (protocol.h) posts messages, and the network thread takes them out packed into
// datagrams. It has no clock or I/O.
//
// The model is synced in slices called *segments*, and the messages that carry a segment's values
// are large. So the Outbox counts which of those are still queued or in flight, and callers use
// that to avoid sending them twice over a slow link.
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

#include "client/src/sync/global/format/message.h"

namespace weightmesh::client::global {

class Outbox {
 public:
  // Messages beyond `queued_max` for one peer are dropped, as if the network had lost them.
  explicit Outbox(size_t queued_max) : queued_max_(queued_max) {}

  void Post(PeerId to, Message message);
  // Like Post, but the message overtakes all queued ones.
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
  // Call it when the datagram has arrived, or is known to be lost.
  void Sent(uint32_t ticket);

  // The total size of all messages posted so far.
  uint64_t posted_bytes() const { return posted_bytes_; }
  // How many messages with values of `segment` are queued or on their way.
  uint32_t Unsent(PeerId to, uint32_t segment) const;
  // Whether any message with values is queued for that peer, or on its way.
  bool HasValues(PeerId to) const { return !IsEmpty(to) && !queues_.at(to).unsent.empty(); }
  bool IsEmpty(PeerId to) const { return !queues_.contains(to); }

 private:
  struct Queue {
    // Each message has posted_bytes_ at the time of its Post as a sequence number.
    std::deque<std::pair<uint64_t, Message>> messages;
    // The datagrams in flight, by ticket, each with the segments whose values it carries.
    std::map<uint32_t, std::vector<uint32_t>> datagrams;
    std::map<uint32_t, uint32_t> unsent;  // by segment: what Unsent returns
    size_t bytes = 0;                     // the sum of BytesMax over `messages`
  };

  const size_t queued_max_;
  std::map<PeerId, Queue> queues_;
  std::map<uint32_t, PeerId> tickets_;  // the receiver of each datagram in flight
  uint64_t posted_bytes_ = 0;
};

}  // namespace weightmesh::client::global
