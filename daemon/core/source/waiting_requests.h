// WaitingRequests: the pull requests that a replica cannot serve yet, in the order of arrival. Core
// thread.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/container/flat_hash_map.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/source/request_queue.h"

namespace weightmesh {

class WaitingRequests {
 public:
  // At most `requests_max` wait at once. One peer may take half of that, less if others wait, too.
  explicit WaitingRequests(size_t requests_max);

  // Returns false if the peer, or all peers together, have too many.
  bool Add(const PullRequest& request, absl::Time until);
  void Cancel(NodeId peer, RequestId request_id);
  // Drops the requests whose time is over.
  void Tick(absl::Time now);
  // May be early.
  absl::Time next_deadline() const { return next_deadline_; }

  // Takes out each request for which `decides` returns true. It must not change this object.
  template <typename Decides>
  void TakeIf(const Decides& decides) {
    queue_.EraseIf([&](const Waiting& waiting) {
      if (!decides(waiting.request)) return false;
      CountOut(waiting.request.peer);
      return true;
    });
  }

 private:
  struct Waiting {
    PullRequest request;
    absl::Time until;
  };

  void CountOut(NodeId peer);

  const size_t requests_max_;
  RequestQueue<Waiting> queue_;
  absl::flat_hash_map<NodeId, size_t> by_peer_;  // requests in queue_
  absl::Time next_deadline_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
