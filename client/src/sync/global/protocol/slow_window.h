// SlowWindow: congestion control for a replica on a slow link.
//
// With local_steps="auto", a replica sends a weight update for each slice of the model, and the
// update is *open* until the average of all replicas' updates comes back. A replica on a much
// slower link than most is *left out*: nobody waits for it, and it keeps only a few updates open.
// This class says how many it may have beyond that minimum. The number grows while datagrams are
// confirmed quickly, and shrinks otherwise.
//
// An update stays open until the others next sync that slice, however fast the link is. So with a
// fixed window, a link that has recovered would stay idle, and could never show that it is fast
// again.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>

#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

class SlowWindow {
 public:
  // `context` must outlive this.
  explicit SlowWindow(const Context* context) : context_(*context) {}

  // The window: how many extra updates may be open.
  size_t updates() const { return updates_; }

  // Call it when a datagram leaves. `ticket` identifies it until Sent.
  void Taken(uint32_t ticket, const Peer& to, const Datagram& datagram) {
    if (!context_.is_left_out()) {
      updates_ = 0;
      return;
    }
    const size_t count = std::ranges::count_if(datagram.messages, [](const Message& message) {
      return std::holds_alternative<UpdateMessage>(message);
    });
    const double due_at =
        context_.now + context_.FastReplySeconds() + 1e-3 * to.member.round_trip_ms;
    datagrams_[ticket] = {count, due_at};
  }

  // Call it when the datagram has arrived. Each update causes a reply, so the window grows only if
  // the downlink has room, too.
  void Sent(uint32_t ticket, bool downlink_has_room) {
    const auto sent = datagrams_.extract(ticket);
    if (sent.empty()) return;
    const auto [count, due_at] = sent.mapped();
    const bool is_congested = !downlink_has_room || context_.now > due_at;
    if (is_congested) {
      updates_ -= std::min(updates_, count);
    } else {
      // Each slice (segment) has at most one open update, so a larger window would be useless.
      updates_ = std::min<size_t>(updates_ + count, context_.model.layout().count());
    }
  }

 private:
  struct InFlight {
    size_t updates = 0;  // how many the datagram carries
    double due_at = 0;   // a later confirmation shows congestion
  };

  const Context& context_;
  std::map<uint32_t, InFlight> datagrams_;  // by ticket
  size_t updates_ = 0;
};

}  // namespace weightmesh::client::global
