// SlowWindow: how many more updates than the least a replica that is left out may have open. Pure.
//
// An update is open until its segment's next exchange, however fast the link is. With a fixed
// window a link that has recovered would stay idle, and so could never show that it has.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>

#include "client/src/global/context.h"

namespace weightmesh::client::global {

class SlowWindow {
 public:
  // `context` must outlive this.
  explicit SlowWindow(const Context* context) : context_(*context) {}

  size_t updates() const { return updates_; }

  void Taken(uint32_t ticket, const Peer& to, const Datagram& datagram) {
    if (!context_.is_left_out()) return (void)(updates_ = 0);
    const size_t count = std::ranges::count_if(datagram.messages, [](const Message& message) {
      return std::holds_alternative<UpdateMessage>(message);
    });
    datagrams_[ticket] = {
        count, context_.now + context_.FastReplySeconds() + 1e-3 * to.member.round_trip_ms};
  }

  // Each update brings an answer, so both directions must have room.
  void Sent(uint32_t ticket, bool downlink_has_room) {
    const auto sent = datagrams_.extract(ticket);
    if (sent.empty()) return;
    const auto [count, due_at] = sent.mapped();
    updates_ = !downlink_has_room || context_.now > due_at
                   ? updates_ - std::min(updates_, count)
                   : std::min<size_t>(updates_ + count, context_.model.layout().count());
  }

 private:
  struct InFlight {
    size_t updates = 0;
    double due_at = 0;
  };

  const Context& context_;
  std::map<uint32_t, InFlight> datagrams_;  // by ticket
  size_t updates_ = 0;
};

}  // namespace weightmesh::client::global
