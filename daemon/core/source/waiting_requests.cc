// The limits of what waits.
#include "daemon/core/source/waiting_requests.h"

#include <algorithm>

#include "daemon/core/base/fair_share.h"

namespace weightmesh {

WaitingRequests::WaitingRequests(size_t requests_max) : requests_max_(requests_max) {}

bool WaitingRequests::Add(const PullRequest& request, absl::Time until) {
  const auto found = by_peer_.find(request.peer);
  const size_t of_peer = found == by_peer_.end() ? 0 : found->second;
  if (!HasFairShare(of_peer, queue_.size(), requests_max_)) return false;
  ++by_peer_[request.peer];
  queue_.push_back(Waiting{request, until});
  next_deadline_ = std::min(next_deadline_, until);
  return true;
}

void WaitingRequests::CountOut(NodeId peer) {
  const auto found = by_peer_.find(peer);
  if (--found->second == 0) by_peer_.erase(found);
}

void WaitingRequests::Cancel(NodeId peer, RequestId request_id) {
  if (queue_.Take(peer, request_id).has_value()) CountOut(peer);
}

void WaitingRequests::Tick(absl::Time now) {
  next_deadline_ = absl::InfiniteFuture();
  queue_.EraseIf([this, now](const Waiting& waiting) {
    if (waiting.until <= now) {
      CountOut(waiting.request.peer);
      return true;
    }
    next_deadline_ = std::min(next_deadline_, waiting.until);
    return false;
  });
}

}  // namespace weightmesh
