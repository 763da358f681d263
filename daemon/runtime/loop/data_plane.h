// DataPlane: the transports of a node and the tokens of its links. Used on the executor's thread.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "daemon/control/convert/link_offer.h"
#include "daemon/core/messages/events.h"
#include "daemon/runtime/loop/data_events.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/path_trials.h"
#include "daemon/runtime/loop/remote_paths.h"
#include "daemon/transport/loopback.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// Copies segments between replicas of this daemon, and uses the remote paths for all others. A pull
// takes the path that PathTrials has chosen; its answer takes the same path back.
class DataPlane {
 public:
  // `feed` runs on the executor's thread. `executor` must outlive this.
  DataPlane(NodeInfo self, RemotePaths remote, Executor* executor,
            std::function<void(const Event&)> feed, PathHooks hooks = {});
  DataPlane(NodeInfo self, RemoteTransport only, Executor* executor,
            std::function<void(const Event&)> feed)
      : DataPlane(std::move(self), RemotePaths(std::move(only)), executor, std::move(feed)) {}
  ~DataPlane();  // Stop()

  absl::Status Start();
  // Ends all transfers, and still posts their ends. Idempotent.
  void Stop();

  // The offer by which `peer` can reach this node. Every call returns the same token.
  LinkOffer OfferTo(NodeId peer);
  // Connects to a peer that has answered at its own control address. Does nothing if it is already
  // connected with the same address and token. FailedPrecondition: the two have no path in
  // common; InvalidArgument: its address is malformed.
  absl::Status Link(const LinkOffer& theirs);
  // The same for a caller, which could pretend to be the peer. So this refuses, with AlreadyExists,
  // an address or token that differs from the known ones of the same session.
  absl::Status Accept(const LinkOffer& theirs);
  // As PathTrials::Settle.
  void AwaitPath(NodeId peer, absl::Duration patience, std::function<void()> done) {
    trials_->Settle(peer, patience, std::move(done));
  }
  void Cut(NodeId peer);
  // Drops the peer's link and tokens. Its next link has new ones.
  void Forget(NodeId peer);

  bool has_rdma() const { return remote_.has_rdma; }
  const std::string& unused_rdma() const { return remote_.unused_rdma; }
  bool rdma_reaches_gpus() const {
    return remote_.rdma_reaches_gpus == nullptr || remote_.rdma_reaches_gpus();
  }

  // As in Transport, for all transports: may take seconds; any thread. If only RDMA refuses host
  // memory, links take the next path until that memory is unregistered.
  absl::Status Register(const MemoryRegion& memory);
  void Unregister(const MemoryRegion& memory);
  // Whether some thread is in one of these calls. Another call would wait for it. Any thread.
  bool is_registering() const { return registering_ > 0; }

  void Pull(const PullRequest& request, const MemoryRegion& landing);
  void Cancel(RequestId request_id);
  void Answer(const PullAnswer& answer);
  void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id);

  // Why this daemon cannot take a path to daemons of this release; empty: it can.
  std::string WhyNot(DataPath path) const;
  std::vector<PathReport> Paths() const;
  // Refused frames by sender; a zero NodeId: unknown.
  std::map<NodeId, FrameRefusals> frames_refused() const;
  uint64_t answers_unasked() const;
  // Whether the threads of all transports have worked since the last call, which also woke them.
  bool HaveTurned();
  const std::map<std::string, std::string>& settings() const { return remote_.settings; }

 private:
  struct KnownLink {
    LinkOffer theirs;
    ByPath<std::string> addresses;  // empty: the link does not have that path
  };

  Transport* transport(DataPath path) const { return remote_.paths[path].transport.get(); }
  std::optional<DataPath> PathWithoutChoice() const;
  absl::StatusOr<ByPath<std::string>> Plan(const LinkOffer& theirs) const;
  void Connect(const KnownLink& link, DataPath path);
  void Cut(NodeId peer, DataPath path);
  void OnEvent(DataPath path, const Event& event);
  std::string WhyBlocked(DataPath path) const;
  bool GoOnWithoutRdma(const MemoryRegion& memory, const absl::Status& refusal);
  bool WasWithoutRdma(const MemoryRegion& memory);

  NodeInfo self_;
  RemotePaths remote_;
  Executor* const executor_;
  const std::function<void(const Event&)> feed_;
  const PathHooks hooks_;
  LoopbackHub local_hub_;
  LoopbackTransport local_;
  ByPath<std::unique_ptr<DataEvents>> remote_events_;
  DataEvents local_events_;
  std::unique_ptr<PathTrials> trials_;
  std::atomic<int> registering_{0};  // calls of Register and Unregister under way
  std::map<NodeId, uint64_t> receive_tokens_;
  std::map<NodeId, KnownLink> links_;
  std::vector<Transport*> started_;
  std::vector<uint64_t> turns_;  // Transport::turns() of each at the last call of HaveTurned

  // The memory that RDMA has refused, and its last reason.
  std::atomic<bool> rdma_is_blocked_{false};
  mutable Mutex mutex_;
  std::vector<MemoryRegion> without_rdma_ ABSL_GUARDED_BY(mutex_);
  std::string rdma_refusal_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace weightmesh
