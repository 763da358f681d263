// UcxEndpoints: the open and closing endpoints of a worker. Owned by the data thread.
//
// An endpoint closes in steps: it fails or is closed; UCX ends its transfers; then it is gone.
// Until then it must stay allocated, since UCX's callbacks use it.
#pragma once

#include <ucp/api/ucp.h>

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "daemon/core/base/ids.h"
#include "daemon/transport/ucx/path_report.h"
#include "daemon/transport/ucx/ucx_worker.h"

namespace weightmesh {

struct UcxEndpoint {
  NodeId node;
  ucp_ep_h handle = nullptr;  // null once closed
  uint64_t link_serial = 0;   // ConnectCommand::serial of the link that it was opened for
  UcxLane lane;

  // Pulls and sends that use it. Unless this is 0, the endpoint is neither idle nor gone.
  size_t open_transfers = 0;
  uint64_t last_use = 0;
  // Pushes with pieces left to send, and whether UCX still has the last piece.
  size_t pushes = 0;
  bool has_piece = false;

  // OpenPaired has given up, and the peer has sent no request over this endpoint since.
  bool unpaired = false;

  // The peer has answered a request that was sent over it.
  bool answered = false;
  // Data has arrived from the peer or at the peer, so the path works.
  bool path_works = false;
  // The peer has announced that it closes its side because it is idle.
  bool peer_closes = false;
  // Set by UCX's error handler, on any thread; the data thread then closes the endpoint.
  std::atomic<ucs_status_t> failure{UCS_OK};
  std::atomic<bool>* any_failed = nullptr;

  // The endpoint is closing: the reason, and whether to report the link as down when it is gone.
  bool leaving = false;
  bool report_down = false;
  std::string reason;
  bool flushing = false;       // UCX still delivers the frames from before the close
  bool close_pending = false;  // UCX has not confirmed the close yet
};

class UcxEndpoints {
 public:
  // `worker` must outlive the endpoints.
  UcxEndpoints(UcxWorker* worker, size_t endpoints_max)
      : worker_(worker), endpoints_max_(endpoints_max) {}

  // Opens an endpoint to the worker at `address` (see ParseWorkerAddress). Does not block: if the
  // peer cannot be reached, the endpoint fails later. If endpoints_max are open, calls `make_room`
  // with the least recently used idle one, which it must close; ResourceExhausted if none is idle.
  template <typename MakeRoom>
  absl::StatusOr<UcxEndpoint*> Open(NodeId node, absl::string_view address, MakeRoom make_room) {
    if (open_ >= endpoints_max_) {
      UcxEndpoint* idle = LeastRecentlyUsedIdle();
      if (idle == nullptr) {
        return absl::ResourceExhaustedError(
            "all endpoints are in use; raise the limit of endpoints");
      }
      make_room(idle);
    }
    return Create(node, address);
  }

  void MarkUsed(UcxEndpoint* endpoint) { endpoint->last_use = ++uses_; }

  // Closes at once; UCX ends its transfers as failed.
  void CloseNow(UcxEndpoint* endpoint);
  // Closes when the frames that were sent before have left, or when the endpoint fails.
  void CloseAfterFlush(UcxEndpoint* endpoint);

  void CloseAllNow();
  // Stops using the endpoint, and closes it only when it fails. For three cases: the peer may still
  // use it over RDMA; the other end seems
  // to be closed already, and closing this end would disturb the TCP connection of the next
  // endpoint; or the endpoint may not be connected yet, and UCX would not free all of it. If
  // endpoints_max wait for their close already, closes the oldest of those.
  void Abandon(UcxEndpoint* endpoint);

  // Calls `failed` for each endpoint that UCX has marked as failed and that is not closing yet;
  // `failed` must close it. Then calls `gone` for each endpoint that is gone, and frees it. Returns
  // true if there were any.
  template <typename Failed, typename Gone>
  bool HandleFailedAndGone(Failed failed, Gone gone) {
    bool moved = false;
    if (any_failed_.exchange(false)) {
      for (size_t i = 0; i < endpoints_.size(); ++i) {  // `failed` may open another
        UcxEndpoint* endpoint = endpoints_[i].get();
        if (endpoint->failure.load() == UCS_OK) continue;
        if (!endpoint->leaving) {
          failed(endpoint);
        } else {
          CloseNow(endpoint);
        }
        moved = true;
      }
    }
    if (leaving_ == 0) return moved;
    for (size_t i = 0; i < endpoints_.size();) {
      if (!IsGone(*endpoints_[i])) {
        ++i;
        continue;
      }
      const std::unique_ptr<UcxEndpoint> endpoint = std::move(endpoints_[i]);
      endpoints_[i] = std::move(endpoints_.back());
      endpoints_.pop_back();
      --leaving_;
      moved = true;
      gone(*endpoint);
    }
    return moved;
  }

  // Endpoints that are not closing.
  size_t open() const { return open_; }
  // All endpoints, closing ones included.
  size_t size() const { return endpoints_.size(); }

 private:
  static bool IsGone(const UcxEndpoint& endpoint) {
    return endpoint.leaving && endpoint.handle == nullptr && endpoint.open_transfers == 0 &&
           !endpoint.close_pending && !endpoint.flushing;
  }
  absl::StatusOr<UcxEndpoint*> Create(NodeId node, absl::string_view address);
  UcxEndpoint* LeastRecentlyUsedIdle();
  void Leave(UcxEndpoint* endpoint);

  UcxWorker* const worker_;
  const size_t endpoints_max_;
  std::vector<std::unique_ptr<UcxEndpoint>> endpoints_;
  size_t open_ = 0;
  size_t leaving_ = 0;
  uint64_t uses_ = 0;
  std::atomic<bool> any_failed_{false};
};

}  // namespace weightmesh
