// SlowWindow: congestion control for a replica of the global model that has been left out for its
// slow link. It says how many open updates the replica may have beyond the Schedule's minimum. The
// window grows while datagrams are confirmed quickly, and shrinks otherwise.
//
// An update stays open until its segment's next exchange, however fast the link is. With a fixed
// window, a link that has recovered would stay idle, and could never show that it is fast again.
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

  // Call it when a datagram leaves. `ticket` identifies it until Sent.
  void Taken(uint32_t ticket, const Peer& to, const Datagram& datagram) {
    if (!context_.is_left_out()) return (void)(updates_ = 0);
    const size_t count = std::ranges::count_if(datagram.messages, [](const Message& message) {
      return std::holds_alternative<UpdateMessage>(message);
    });
    datagrams_[ticket] = {
        count, context_.now + context_.FastReplySeconds() + 1e-3 * to.member.round_trip_ms};
  }

  // Call it when the datagram has arrived. Each update causes a reply, so the window grows only if
  // the downlink has room, too.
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
