// Outbox: the messages that have not reached their replica yet. Pure.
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
  // Messages beyond `queued_max` for one replica are lost.
  explicit Outbox(size_t queued_max) : queued_max_(queued_max) {}

  void Post(PeerId to, Message message);
  // Overtakes all queued messages.
  void PostFirst(PeerId to, const HelloMessage& message);
  // Drops those of the queued messages.
  void Withdraw(PeerId to, const std::function<bool(const Message&)>& is_obsolete);
  // Drops what is queued for a replica that is gone.
  void Forget(PeerId peer) { queues_.erase(peer); }

  struct Limits {
    size_t datagrams = 1;                 // on their way to one replica
    std::function<size_t(PeerId)> bytes;  // of a datagram with several messages
    bool wants_full = false;              // more is about to come, so smaller datagrams wait
  };
  // The next datagram, for the replica that has waited longest. Sent(ticket) must follow.
  std::optional<std::pair<PeerId, Datagram>> Take(uint32_t ticket, const Limits& limits);
  // The datagram has arrived, or is lost.
  void Sent(uint32_t ticket);

  uint64_t posted_bytes() const { return posted_bytes_; }
  // How many messages with values of `segment` are queued or on their way.
  uint32_t Unsent(PeerId to, uint32_t segment) const;
  bool HasValues(PeerId to) const { return !IsEmpty(to) && !queues_.at(to).unsent.empty(); }
  bool IsEmpty(PeerId to) const { return !queues_.contains(to); }

 private:
  struct Queue {
    std::deque<std::pair<uint64_t, Message>> messages;    // each with its place among all
    std::map<uint32_t, std::vector<uint32_t>> datagrams;  // by ticket: the segments of their values
    std::map<uint32_t, uint32_t> unsent;                  // by segment
    size_t bytes = 0;                                     // BytesMax of the messages
  };

  const size_t queued_max_;
  std::map<PeerId, Queue> queues_;
  std::map<uint32_t, PeerId> tickets_;
  uint64_t posted_bytes_ = 0;
};

}  // namespace weightmesh::client::global
