// Detects peers that do not reply. A peer with an unanswered request is first *suspected*, and is
// asked again and again for a sign of life. After a timeout it is *silent*, until any datagram
// comes from it. The heartbeat, a *hello*, also carries its sender's flags, such as that its link
// is slow.
#include "client/src/sync/global/protocol/failure_detector.h"

#include <algorithm>

namespace weightmesh::client::global {
namespace {

// The least wait for a reply before a peer counts as silent. With less, a short hiccup would move
// its slices of the model to other replicas, and lose their momentum. With more, a hung replica
// would stall them longer.
constexpr double kSilenceSecondsMin = 5;
// An idle pair exchanges a hello this often, in case a datagram with new flags was lost. Every pair
// does so, and a shorter interval would cost a large run noticeable traffic.
constexpr double kHelloIntervalSeconds = 60;

}  // namespace

bool DetectSilentPeers(Context* context, const std::function<void(PeerId)>& on_silent) {
  // OverloadAllowance is the time that is added to timeouts while the daemon is overloaded.
  const double pause = 1 + context->OverloadAllowance() / 3;
  bool has_found_any = false;
  for (auto& [id, peer] : context->membership.peers()) {
    if (id == context->membership.self()) continue;
    // `requested_at` is the time of the oldest unanswered request to the peer, or infinity.
    const double timeout = context->ReplyTimeout(context->membership.IsLeftOut(peer));
    const bool is_overdue =
        context->IsOverdue(peer.requested_at, std::max(timeout, kSilenceSecondsMin));
    if (is_overdue && !peer.is_silent) {
      peer.is_silent = true;
      has_found_any = true;
      on_silent(id);
    }
    const bool is_suspected = context->now > peer.requested_at + pause;
    const double hello_at = peer.contacted_at + (is_suspected ? pause : kHelloIntervalSeconds);
    // No hello is added while other messages to the peer are still queued or under way.
    if (context->now < hello_at || !context->outbox.IsEmpty(id)) continue;
    context->outbox.Post(id, HelloMessage{.needs_reply = is_suspected});
  }
  return has_found_any;
}

}  // namespace weightmesh::client::global
